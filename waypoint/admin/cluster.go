package admin

import (
	"context"
	"net/http"
	"slices"
	"time"
)

// Node returns the status of the node that the client is connected to.
func (c *Client) Node(ctx context.Context) (Node, error) {
	return call[Node](ctx, c, http.MethodGet, PathNode, nil)
}

// Node is the status of one node.
type Node struct {
	Name    string    `json:"name" doc:"Node name."`
	Cluster string    `json:"cluster" doc:"Cluster ID."`
	Version string    `json:"version" doc:"Version of the binary."`
	Started time.Time `json:"started" doc:"Start of the process."`
	AMQP    string    `json:"amqp" doc:"Address of the AMQP listener."`
	Admin   string    `json:"admin" doc:"Address of the admin listener."`
	Formed  bool      `json:"formed" doc:"The cluster has formed. Always true for a node without replicas."`

	Upstream    string     `json:"upstream,omitempty" doc:"For an edge router, the interior router it is connected to."`
	Partitioned bool       `json:"partitioned" doc:"The node has no lease, so it may not know the newest subscriptions."`
	StaleSince  *time.Time `json:"staleSince,omitempty" doc:"Since when the node's policy may have been out of date."`

	Ready   bool     `json:"ready" doc:"The node serves durable traffic, has caught up since it started, and votes."`
	Reasons []string `json:"reasons,omitempty" doc:"Why the node is not ready."`

	Drained        bool   `json:"drained,omitempty" doc:"The node refuses clients and edges, so /readyz fails even if it is ready."`
	Clients        int    `json:"clients" doc:"Open connections of clients and edges."`
	ConfigMismatch string `json:"configMismatch,omitempty" doc:"How the node's cluster.nodes differs from the member list."`

	MemoryUsed  int64 `json:"memoryUsed" doc:"Bytes that the Go runtime holds."`
	MemoryLimit int64 `json:"memoryLimit" doc:"The setting memory, in bytes."`
	DiskFree    int64 `json:"diskFree,omitempty" doc:"Free bytes on the data volume. Absent on a node without replicas."`
	DiskTotal   int64 `json:"diskTotal,omitempty" doc:"Size of the data volume. Absent on a node without replicas."`
}

// Ready returns nil if the node is ready. If the node is not ready, the error lists the reasons.
func (c *Client) Ready(ctx context.Context) error {
	_, err := call[Health](ctx, c, http.MethodGet, PathReady, nil)
	return err
}

// Health is the response to a successful health or readiness check.
type Health struct {
	Status string `json:"status" doc:"ok for liveness, ready for readiness."`
}

// Cluster returns the cluster's members and Raft groups.
func (c *Client) Cluster(ctx context.Context) (Cluster, error) {
	return call[Cluster](ctx, c, http.MethodGet, PathCluster, nil)
}

// ClusterDetails is like [Client.Cluster], but also queries each member for Member.Status and for the conditions that only that
// member knows. An unresponsive member delays the call by two seconds.
func (c *Client) ClusterDetails(ctx context.Context) (Cluster, error) {
	return call[Cluster](ctx, c, http.MethodGet, PathCluster, ClusterRequest{Details: true})
}

// ClusterRequest selects what a Cluster contains.
type ClusterRequest struct {
	Details bool `json:"-" query:"details" doc:"Also query each member for its own status and its local conditions."`
}

// Cluster is one member's view of the cluster.
type Cluster struct {
	ID      string   `json:"id" doc:"Cluster ID."`
	Node    string   `json:"node" doc:"The member that reports this status."`
	Version uint64   `json:"version" doc:"Version of the member list. It is 0 until this node has formed or joined the cluster."`
	Nodes   []Member `json:"nodes" doc:"The members, by name."`
	Removed []string `json:"removed,omitempty" doc:"Names of former members."`
	Groups  []Group  `json:"groups" doc:"The Raft groups: meta, then the shards."`

	Replicas int           `json:"replicas" doc:"How many members store each shard. 0 means all of them."`
	Moves    []ReplicaMove `json:"moves,omitempty" doc:"The replicas that have yet to move. Moves in progress come first."`
	Zones    []Zone        `json:"zones,omitempty" doc:"The zones of the members, by name."`

	FeatureLevel      uint32 `json:"featureLevel" doc:"The feature level at which the cluster runs."`
	FailuresTolerated int    `json:"failuresTolerated" doc:"How many more members can fail before some group loses its quorum."`

	Health     string      `json:"health" doc:"healthy, degraded, or the kind of the first critical condition."`
	Degraded   bool        `json:"degraded" doc:"No node should be stopped now. Warnings and cannot-store do not set this."`
	Conditions []Condition `json:"conditions" doc:"Current problems, the most urgent first. Complete only with details."`

	FeatureLevelBlockers []string `json:"featureLevelBlockers,omitempty" doc:"Why the feature level cannot be raised yet."`
	NextFeatureLevel     uint32   `json:"nextFeatureLevel,omitempty" doc:"The higher level that all members are ready for, if any."`
}

// Member returns the member with the given name.
func (c Cluster) Member(name string) (Member, bool) {
	if i := slices.IndexFunc(c.Nodes, func(m Member) bool { return m.Name == name }); i >= 0 {
		return c.Nodes[i], true
	}
	return Member{}, false
}

// Group returns the group with the given ID.
func (c Cluster) Group(id uint32) (Group, bool) {
	if i := slices.IndexFunc(c.Groups, func(g Group) bool { return g.ID == id }); i >= 0 {
		return c.Groups[i], true
	}
	return Group{}, false
}

// HasPlacement reports whether the shards are placed on chosen members. Otherwise every member stores every shard.
func (c Cluster) HasPlacement() bool {
	return slices.ContainsFunc(c.Groups, func(g Group) bool { return g.Placement != nil })
}

// NeededZones returns the names of the zones whose loss would now leave some group without a quorum.
func (c Cluster) NeededZones() (names []string) {
	for _, z := range c.Zones {
		if len(z.NeededBy) > 0 {
			names = append(names, z.Name)
		}
	}
	return names
}

// MemberState summarizes the health of a member. A member has the first state that applies, in the order of the constants.
type MemberState string

// The states of a member.
const (
	MemberLeaving MemberState = "leaving" // the member is being removed
	// The member is running but takes no part in the cluster, usually because its settings, certificate or data do not match.
	MemberRefused MemberState = "refused"
	MemberDown    MemberState = "down"    // the member's replicas have not reported recently
	MemberDamaged MemberState = "damaged" // a replica is damaged, has stopped, or differs from the majority
	MemberJoining MemberState = "joining" // a replica is not a voter yet
	MemberBehind  MemberState = "behind"  // a replica is a voter, but has not caught up, or the member keeps crashing
	MemberDrained MemberState = "drained" // the member votes, but accepts no clients and avoids leading
	MemberVoter   MemberState = "voter"
)

// Healthy reports whether a member in this state is a live, intact and caught-up voter in its groups, and is not being removed.
func (s MemberState) Healthy() bool { return s == MemberVoter || s == MemberDrained }

// Failed reports whether the member is refused, down or damaged. A member that is leaving, joining or behind is neither healthy nor
// failed.
func (s MemberState) Failed() bool {
	return s == MemberRefused || s == MemberDown || s == MemberDamaged
}

// Member is a node of the cluster. Members store the replicas.
type Member struct {
	Name        string      `json:"name" doc:"Node name."`
	Zone        string      `json:"zone,omitempty" doc:"The member's zone setting."`
	State       MemberState `json:"state" doc:"The first that applies of leaving, refused, down, damaged, joining, behind, drained and voter."`
	Drained     bool        `json:"drained,omitempty" doc:"It has been drained, whatever its state."`
	Raft        string      `json:"raft,omitempty" doc:"Address of its Raft port."`
	Router      string      `json:"router,omitempty" doc:"Address of its router port."`
	Connected   bool        `json:"connected" doc:"Its router is reachable."`
	Live        bool        `json:"live" doc:"Its replicas have reported recently."`
	DiskFree    int64       `json:"diskFree" doc:"Free disk space in bytes, or 0 if live is false."`
	Disk        string      `json:"disk,omitempty" doc:"ok, warn (publishers are notified), low (throttled) or full (rejected)."`
	LeaderCount int         `json:"leaderCount" doc:"Number of groups that it leads."`
	ShardCount  int         `json:"shardCount" doc:"Number of shards in which it votes."`

	FeatureLevel uint32 `json:"featureLevel,omitempty" doc:"The highest feature level that it supports. Absent unless live."`
	Status       *Node  `json:"status,omitempty" doc:"Its own status. Present if details were requested and it has responded."`
}

// Group is a Raft group: either meta, which holds the subscriptions, the policy and the users, or a shard, which stores messages.
type Group struct {
	ID       uint32    `json:"id" doc:"0 for meta, otherwise the shard number."`
	Name     string    `json:"name" doc:"meta, or shard N."`
	Leader   string    `json:"leader,omitempty" doc:"The leader's node. Absent if none is known."`
	Term     uint64    `json:"term" doc:"Raft term."`
	Applied  uint64    `json:"applied" doc:"Applied index on the reporting member, or on the leader if it has no replica."`
	Commit   uint64    `json:"commit" doc:"Commit index on the reporting member. Without a replica, the same as applied."`
	LogBytes int64     `json:"logBytes" doc:"Size of the Raft log on the reporting member."`
	Replicas []Replica `json:"replicas" doc:"The group's replicas, including those that have not joined it yet."`
	Problem  string    `json:"problem,omitempty" doc:"Why the group has no leader. Absent if it has one."`

	Voters            []string `json:"voters" doc:"The nodes that vote in the group's Raft configuration, whether live or not."`
	FailuresTolerated int      `json:"failuresTolerated" doc:"How many more voters can fail without loss of quorum. 0 without a leader."`
	PreferredLeader   string   `json:"preferredLeader,omitempty" doc:"The node that leads once the leaders are balanced."`

	Placement []string `json:"placement,omitempty" doc:"The members that store it after the started moves. Absent if all members do."`
}

// PlacedOn reports whether the member should have a replica of the group.
func (g Group) PlacedOn(member string) bool {
	return g.Placement == nil || slices.Contains(g.Placement, member)
}

// Size returns the disk space in bytes of the group's largest live replica, or 0 if no replica is live.
func (g Group) Size() (bytes int64) {
	for _, r := range g.Replicas {
		bytes = max(bytes, r.Bytes)
	}
	return bytes
}

// LiveReplica returns the member's replica of the group, and true. It returns false if the member has no replica that has
// reported recently.
func (g Group) LiveReplica(member string) (Replica, bool) {
	if i := slices.IndexFunc(g.Replicas, func(r Replica) bool { return r.Node == member && r.Live }); i >= 0 {
		return g.Replicas[i], true
	}
	return Replica{}, false
}

// Replica is one node's copy of a group.
type Replica struct {
	Node    string `json:"node" doc:"Node name."`
	Voter   bool   `json:"voter" doc:"The replica counts towards the quorum."`
	Live    bool   `json:"live" doc:"The replica has reported recently."`
	Applied uint64 `json:"applied" doc:"Its applied index."`
	Lag     uint64 `json:"lag" doc:"Number of log entries that it is behind the leader."`
	Bytes   int64  `json:"bytes,omitempty" doc:"Disk space that it takes. Absent unless live."`

	CatchingUp bool   `json:"catchingUp,omitempty" doc:"It is behind or not a voter yet, or its node keeps crashing."`
	Replaced   bool   `json:"replaced,omitempty" doc:"Its node now has another replica, and this one has not been removed yet."`
	Damaged    bool   `json:"damaged,omitempty" doc:"It has lost data, and does not serve until it is copied from the others."`
	Problem    string `json:"problem,omitempty" doc:"Describes the damage, or why the replica has stopped."`

	Differs     bool      `json:"differs,omitempty" doc:"The last comparison found that its state differs from the majority's."`
	Compared    time.Time `json:"compared,omitzero" doc:"When the group's replicas were last compared."`
	Comparing   bool      `json:"comparing,omitempty" doc:"A comparison with this replica is requested or under way."`
	HashedBytes int64     `json:"hashedBytes,omitempty" doc:"Bytes of its state that the latest comparison has read so far."`

	CopiedBytes int64 `json:"copiedBytes,omitempty" doc:"Bytes of a snapshot that it has received so far."`
	TotalBytes  int64 `json:"totalBytes,omitempty" doc:"Estimated size of the snapshot that it is receiving."`
}

// ReplicaMove describes the transfer of a shard's replica from one member to another.
type ReplicaMove struct {
	Shard   uint32 `json:"shard" doc:"Shard number."`
	From    string `json:"from,omitempty" doc:"The member that gives up its replica. Absent if the shard gains one."`
	To      string `json:"to,omitempty" doc:"The member that gets a replica. Absent if the shard loses one."`
	Started bool   `json:"started" doc:"The move has started. The new replica in the shard's group shows its progress."`
	Bytes   int64  `json:"bytes,omitempty" doc:"Estimated size of the replica."`
	Blocked string `json:"blocked,omitempty" doc:"Why the move cannot proceed. Absent if it is proceeding or waits for its turn."`
}

// Zone is a set of members that may fail together.
type Zone struct {
	Name     string   `json:"name" doc:"Zone name, from the members' zone setting."`
	Nodes    []string `json:"nodes" doc:"Names of the members."`
	NeededBy []uint32 `json:"neededBy,omitempty" doc:"The groups that would have no quorum if the zone failed now. 0 is meta."`
}
