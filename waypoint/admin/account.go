package admin

import (
	"context"
	"net/http"
)

// Account returns what a user holds. A user may request its own; any other needs the role monitor. It fails with
// ErrNotFound unless the user exists or has left subscriptions or queues behind.
func (c *Client) Account(ctx context.Context, ref NameRef) (Account, error) {
	return call[Account](ctx, c, http.MethodGet, PathUser, ref)
}

// Account is what one user holds.
type Account struct {
	Name              string          `json:"name" doc:"User name."`
	Removed           bool            `json:"removed,omitempty" doc:"The user does not exist, but subscriptions or queues are charged to its name."`
	Usage             []ResourceUsage `json:"usage" doc:"The resources of the whole cluster, followed by those of each node."`
	Unreachable       []Unreachable   `json:"unreachable,omitempty" doc:"Nodes whose resources are missing."`
	UnreachableShards []uint32        `json:"unreachableShards,omitempty" doc:"Shards whose part of the usage is missing."`
}

// ResourceUsage is what one user holds of one resource.
type ResourceUsage struct {
	Resource string `json:"resource" doc:"Its name, as in refusals."`
	Node     string `json:"node,omitempty" doc:"Absent for a resource of the whole cluster."`
	Bytes    bool   `json:"bytes,omitempty" doc:"The amounts are bytes, not counts."`
	Used     int64  `json:"used" doc:"What the user holds, or -1 if it has reserved an unlimited amount."`
	CapName  string `json:"capName,omitempty" doc:"The field of the policy that can cap it."`
	Cap      int64  `json:"cap,omitempty" doc:"The most that this user may hold. Absent if unlimited."`
	Bound    int64  `json:"bound,omitempty" doc:"The most that all users may hold together. Absent if unlimited."`
}
