package admin

import (
	"context"
	"net/http"
)

// ChangeMembers commits a change to the cluster's member list. The call returns before the replicas have been copied or removed.
// The cluster does that work in the background, and [Client.Cluster] shows the progress. Repeating a request is safe.
//
// A change that is invalid or would lose a quorum fails with [ErrConflict]. If the cluster has no quorum, the error is
// [ErrUnavailable].
func (c *Client) ChangeMembers(ctx context.Context, req ChangeMembersRequest) (MemberChange, error) {
	return call[MemberChange](ctx, c, http.MethodPost, PathMembers, req)
}

// ChangeMembersRequest is an atomic change to the member list.
type ChangeMembersRequest struct {
	Add       []Peer   `json:"add,omitempty" doc:"New members. Each must be running, with an empty data directory."`
	Move      []Peer   `json:"move,omitempty" doc:"New addresses of existing members."`
	Remove    []string `json:"remove,omitempty" doc:"Members that leave. A live one leaves after the new members have become voters."`
	Drain     []string `json:"drain,omitempty" doc:"Members that hand over their groups and disconnect their clients. They still vote."`
	Resume    []string `json:"resume,omitempty" doc:"Drained members that return to service."`
	Rebalance bool     `json:"rebalance,omitempty" doc:"Spread the replicas and the leaders now. With resume, only the leaders."`
	Compare   bool     `json:"compare,omitempty" doc:"Compare the replicas of every group now. The cluster's groups show the result."`
	Replicas  *int     `json:"replicas,omitempty" doc:"How many members store each shard from now on: 3, 5, or 0 for all of them."`
	DryRun    bool     `json:"-" query:"dry-run" doc:"Check the change, and change nothing."`

	FeatureLevel uint32 `json:"featureLevel,omitempty" doc:"Finish an upgrade by raising the feature level to this value. Irreversible."`
}

// Peer is the name and the addresses of a member, as in the setting cluster.nodes.
type Peer struct {
	Name   string `json:"name" doc:"Node name."`
	Raft   string `json:"raft" doc:"HOST:PORT of its Raft port."`
	Router string `json:"router" doc:"HOST:PORT of its router port."`
}

// MemberChange is the result of a change to the member list.
type MemberChange struct {
	Version uint64 `json:"version" doc:"A view of the cluster with at least this version includes the change."`
	Nodes   []Peer `json:"nodes" doc:"The members once the change has finished."`

	Replicas int           `json:"replicas" doc:"How many members store each shard. 0 means all of them."`
	Moves    []ReplicaMove `json:"moves,omitempty" doc:"The replicas that have to move, including those of earlier changes."`
	Warnings []string      `json:"warnings,omitempty" doc:"Weaknesses of the placement once the change has finished."`

	Unbounded []LimitsChange `json:"unbounded,omitempty" doc:"The backlogs and histories that have no size limit at the new feature level."`

	ToleratedBefore int `json:"failuresToleratedBefore" doc:"How many more failures the cluster tolerated before the change."`
	ToleratedAfter  int `json:"failuresToleratedAfter" doc:"How many it tolerates after the change, if no member fails or returns."`
}
