package admin

import (
	"context"
	"net/http"
)

// Account returns the resources that a user holds, such as connections, subscriptions and memory. Any user may request its own
// account, but another user's account requires the role monitor. Account fails with [ErrNotFound] if the user does not exist and
// has left no subscriptions or queues behind.
func (c *Client) Account(ctx context.Context, ref NameRef) (Account, error) {
	return call[Account](ctx, c, http.MethodGet, PathUser, ref)
}

// Account lists the resources that one user holds.
type Account struct {
	Name              string          `json:"name" doc:"User name."`
	Removed           bool            `json:"removed,omitempty" doc:"The user does not exist, but subscriptions or queues are charged to its name."`
	Logins            []Login         `json:"logins,omitempty" doc:"The issuer tokens that can log in as this user."`
	Usage             []ResourceUsage `json:"usage" doc:"The resources of the whole cluster, followed by those of each node."`
	Unreachable       []Unreachable   `json:"unreachable,omitempty" doc:"Nodes that did not respond, so their usage is missing."`
	UnreachableShards []uint32        `json:"unreachableShards,omitempty" doc:"Shards whose part of the usage is missing."`
}

// ResourceUsage is the amount of one resource that one user holds, with the limits that apply.
type ResourceUsage struct {
	Resource string `json:"resource" doc:"The resource's name, as it appears in error messages."`
	Node     string `json:"node,omitempty" doc:"Absent for a resource of the whole cluster."`
	Bytes    bool   `json:"bytes,omitempty" doc:"The amounts are bytes, not counts."`
	Used     int64  `json:"used" doc:"The amount in use, or -1 if the user has reserved an unlimited amount."`
	CapName  string `json:"capName,omitempty" doc:"The policy field that caps this resource."`
	Cap      int64  `json:"cap,omitempty" doc:"The most that this user may hold. Absent if unlimited."`
	Bound    int64  `json:"bound,omitempty" doc:"The most that all users may hold together. Absent if unlimited."`
}

// Limit returns the lower of the user's own limit (Cap) and the limit of all users together (Bound), or 0 if the resource is
// unlimited.
func (u ResourceUsage) Limit() int64 {
	if u.Cap == 0 || u.Bound == 0 {
		return max(u.Cap, u.Bound)
	}
	return min(u.Cap, u.Bound)
}

// Fraction returns Used as a fraction of Limit, or 0 if there is no limit.
func (u ResourceUsage) Fraction() float64 {
	switch {
	case u.Limit() == 0:
		return 0
	case u.Used < 0:
		return 1 // The user has reserved an unlimited amount, which leaves no room under the limit.
	}
	return float64(u.Used) / float64(u.Limit())
}

// PathAccounts is the path of Client.Accounts.
const PathAccounts = "/v1/accounts"

// Accounts returns a summary for each user that has connected to a running node, owns a subscription or queue, or has individual
// caps in the policy. Accounts works without a quorum, but the result may then be incomplete; see [Omissions].
func (c *Client) Accounts(ctx context.Context) (AccountList, error) {
	return call[AccountList](ctx, c, http.MethodGet, PathAccounts, nil)
}

// AccountList is the response of Client.Accounts.
type AccountList struct {
	Accounts []AccountSummary `json:"accounts" doc:"The user that is nearest to a cap or a shared bound comes first."`
	Omissions
}

// AccountSummary holds the main values of an Account.
type AccountSummary struct {
	Name          string        `json:"name" doc:"User name."`
	Connections   uint64        `json:"connections" doc:"Its connections at all nodes."`
	Links         uint64        `json:"links" doc:"Its links at all nodes."`
	Subscriptions uint64        `json:"subscriptions" doc:"Its durable subscriptions and created queues."`
	Fullest       ResourceUsage `json:"fullest,omitzero" doc:"The resource nearest to its limit. Per-shard resources are ignored."`
}

// Consider sets a.Fullest to u if u is nearer to its limit than a.Fullest is.
func (a *AccountSummary) Consider(u ResourceUsage) {
	if u.Fraction() > a.Fullest.Fraction() {
		a.Fullest = u
	}
}
