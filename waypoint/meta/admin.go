package meta

import (
	"context"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// Requests to meta's leader beyond those of peer: for operators.
const (
	opCreate = "create"
	opList   = "list"
	opSet    = "set"
	opDrop   = "drop"
	opPolicy = "policy"
	opStatus = "status"

	opTellPolicy = "tell-policy"

	opWithdraw = "withdraw"
	opUndelete = "undelete"
)

// Ref says which subscription an operator means: its ID, or its Name (NAME, or container-id/link-name), of one owner or of
// whoever.
type Ref struct {
	ID       uint64 `json:"id,omitempty"`
	Name     string `json:"name,omitempty"`
	Owner    string `json:"owner,omitempty"`
	AnyOwner bool   `json:"any_owner,omitempty"`
}

// CreateRequest makes a subscription without a link, or finds it if there is one at the same address.
type CreateRequest struct {
	Owner    string       `json:"owner"`
	Name     string       `json:"name"`
	Address  string       `json:"address"`
	Selector string       `json:"selector,omitempty"` // "": all that comes to the address
	Terminus *pb.Terminus `json:"terminus"`           // zero: for ever
	Limits   model.Limits `json:"limits"`             // above a cap: refused
}

// ListRequest asks for subscriptions with higher ids than After, at most Limit (default and most: 500).
type ListRequest struct {
	After    uint64 `json:"after,omitempty"`
	Limit    int    `json:"limit,omitempty"`
	Ref      *Ref   `json:"ref,omitempty"`   // only this one: not found is an error
	Stats    bool   `json:"stats,omitempty"` // with figures from the shards
	Owner    string `json:"owner,omitempty"`
	AnyOwner bool   `json:"any_owner,omitempty"`
	Deleted  bool   `json:"deleted,omitempty"` // those alone that can come back; else those alone that can't
}

// ListResponse answers ListRequest. Next is the After of the next page; 0: there is none.
type ListResponse struct {
	Subscriptions []Info `json:"subscriptions"`
	Next          uint64 `json:"next,omitempty"`
}

// SetRequest changes limits: those that are not 0. Above a cap: refused.
type SetRequest struct {
	Ref
	Limits model.Limits `json:"limits"`
	Reset  bool         `json:"reset,omitempty"`   // first clear the limits that the operator set earlier
	DryRun bool         `json:"dry_run,omitempty"` // say what limits that would be, and change nothing
}

// DropRequest ends a subscription. It can come back for a while, unless Now is set, which also ends the time of one that could.
type DropRequest struct {
	Ref
	Now bool `json:"now,omitempty"`
}

// UndeleteRequest takes a deleted subscription back: of several that were called so, the last.
type UndeleteRequest struct {
	Ref
	As string `json:"as,omitempty"` // its new name; empty: the one that it had, if that is free
}

// Info tells about a subscription.
type Info struct {
	ID          uint64       `json:"id"`
	Name        string       `json:"name"`
	Owner       string       `json:"owner"`
	ContainerID string       `json:"container_id,omitempty"`
	LinkName    string       `json:"link_name,omitempty"`
	Address     string       `json:"address"`
	Selector    string       `json:"selector,omitempty"`
	Shard       uint32       `json:"shard"`
	State       string       `json:"state"`
	Reason      string       `json:"reason,omitempty"` // why it is being removed
	Terminus    *pb.Terminus `json:"terminus"`
	Limits      model.Limits `json:"limits"`          // in force
	Asked       model.Limits `json:"asked"`           // 0: the policy's default
	LimitsAt    bool         `json:"limits_at_shard"` // the shard has them
	Generation  uint64       `json:"generation"`
	Router      string       `json:"router,omitempty"` // where its link is, by the shard if there are Stats; else where one was last heard of
	Left        int64        `json:"left,omitempty"`   // since when it has none, Unix milliseconds
	Created     int64        `json:"created"`          // Unix milliseconds
	CreatedBy   string       `json:"created_by"`
	// Missed is what routers that were cut off when the subscription was made may have let past it, Heard what the subscriber
	// has heard of that.
	Missed rpc.PartitionLoss `json:"missed,omitzero"`
	Heard  rpc.PartitionLoss `json:"heard,omitzero"`
	// When a deleted one was removed, and until when it can come back, Unix milliseconds.
	Deleted      int64 `json:"deleted,omitempty"`
	DeletedUntil int64 `json:"deleted_until,omitempty"`

	Stats      *rpc.CursorStats `json:"stats,omitempty"`
	StatsError string           `json:"stats_error,omitempty"` // why there are none
	Kept       bool             `json:"kept,omitempty"`        // all receivers on its address share it (peer.AddressPolicy.Kept)
	Unkept     bool             `json:"unkept,omitempty"`      // ... but the policy keeps it no longer: what is left is for nobody
	ShardLost  bool             `json:"shard_lost,omitempty"`  // ... its leader can't be asked

	AutoCreated bool `json:"auto_created,omitempty"` // it is a queue that a client created by using it
}

// Status is what the leader knows of routers, and totals.
type Status struct {
	Term             uint64         `json:"term"`
	Epoch            uint64         `json:"epoch"`
	Captures         int            `json:"captures"`
	Subscriptions    map[string]int `json:"subscriptions"` // by state
	Waiting          int            `json:"waiting"`       // for routers to confirm an epoch, or for their leases to run out
	Routers          []RouterStatus `json:"routers"`
	IsolatedMessages uint64         `json:"isolated_messages"` // let through by routers without a lease, ever
	IsolatedReports  uint64         `json:"isolated_reports"`
}

// RouterStatus tells about one incarnation of a router.
type RouterStatus struct {
	Name             string `json:"name"`
	Boot             uint64 `json:"boot"`
	Connected        bool   `json:"connected"`
	Lost             bool   `json:"lost"`     // its lease has run out
	LeaseMS          int64  `json:"lease_ms"` // how long it may still have one
	Confirmed        uint64 `json:"confirmed"`
	IsolatedPeriods  uint64 `json:"isolated_periods,omitempty"`
	IsolatedMessages uint64 `json:"isolated_messages,omitempty"`
}

type withdrawal struct {
	Router string `json:"router"`
	Boot   uint64 `json:"boot"`
}

// PolicyRequest replaces the policy of addresses.
type PolicyRequest struct {
	Policy model.Policy `json:"policy"`
	Base   string       `json:"base,omitempty"`    // if set: only in place of this version
	DryRun bool         `json:"dry_run,omitempty"` // only say whether it would be taken
}

// PolicyResponse is the policy in force. Version says which one it is.
type PolicyResponse struct {
	Version string       `json:"version"`
	Policy  model.Policy `json:"policy"`
}

// Client asks meta's leader, wherever it is. Every call blocks until the answer or the end of its context, and may be made
// again. Refusals are of type *peer.Error.
type Client struct{ Caller Caller }

func (c Client) ask(ctx context.Context, op string, in, out any) error {
	return call(ctx, c.Caller, rpc.MetaGroup, op, in, out)
}

// Create makes a subscription without a link. It returns when every publish that begins from here on is captured.
func (c Client) Create(ctx context.Context, in CreateRequest) (Info, error) {
	var out Info
	err := c.ask(ctx, opCreate, in, &out)
	return out, err
}

// List gives one page of subscriptions.
func (c Client) List(ctx context.Context, in ListRequest) (ListResponse, error) {
	var out ListResponse
	err := c.ask(ctx, opList, in, &out)
	return out, err
}

// Set changes limits, and returns when the shard has them. With DryRun the answer has the limits that would be in force.
func (c Client) Set(ctx context.Context, in SetRequest) (Info, error) {
	var out Info
	err := c.ask(ctx, opSet, in, &out)
	return out, err
}

// Drop ends a subscription. It returns when that is committed and its names are free; its backlog stays for as long as it can come back.
func (c Client) Drop(ctx context.Context, ref Ref) error {
	return c.ask(ctx, opDrop, DropRequest{Ref: ref}, nil)
}

// DropNow ends a subscription for good; its backlog goes soon after.
func (c Client) DropNow(ctx context.Context, ref Ref) error {
	return c.ask(ctx, opDrop, DropRequest{Ref: ref, Now: true}, nil)
}

// Undelete takes a deleted subscription back with its backlog, and returns when links can attach to it.
func (c Client) Undelete(ctx context.Context, in UndeleteRequest) (Info, error) {
	var out Info
	err := c.ask(ctx, opUndelete, in, &out)
	return out, err
}

// Policy gives the policy in force.
func (c Client) Policy(ctx context.Context) (PolicyResponse, error) {
	var out PolicyResponse
	err := c.ask(ctx, opTellPolicy, struct{}{}, &out)
	return out, err
}

// SetPolicy replaces the policy, and returns when every router with a lease treats publishes by it. The limits of subscriptions follow soon
// after.
func (c Client) SetPolicy(ctx context.Context, in PolicyRequest) (PolicyResponse, error) {
	var out PolicyResponse
	err := c.ask(ctx, opPolicy, in, &out)
	return out, err
}

// Status tells about routers, leases and totals.
func (c Client) Status(ctx context.Context) (Status, error) {
	var out Status
	err := c.ask(ctx, opStatus, struct{}{}, &out)
	return out, err
}

// Withdraw says that an incarnation of a router has stopped for good and lets nothing through any more. Activations need not
// wait for its lease.
func (c Client) Withdraw(ctx context.Context, router string, boot uint64) error {
	return c.ask(ctx, opWithdraw, withdrawal{router, boot}, nil)
}

// ReportIdle tells of kept addresses that nobody has used for as long as their limits allow.
func (c Client) ReportIdle(ctx context.Context, subs []uint64) error {
	return c.ask(ctx, rpc.OpIdle, rpc.ReportIdleRequest{Subs: subs}, nil)
}

// FindDeadRouters returns those of these routers that have no lease any more.
func (c Client) FindDeadRouters(ctx context.Context, routers []rpc.RouterIncarnation) ([]rpc.RouterIncarnation, error) {
	var out rpc.FindDeadRoutersResponse
	err := c.ask(ctx, rpc.OpGone, rpc.FindDeadRoutersRequest{Routers: routers}, &out)
	return out.Dead, err
}

// FindEnded returns those of subs that are over: a shard may drop their cursors.
func (c Client) FindEnded(ctx context.Context, subs []uint64) ([]uint64, error) {
	var out rpc.FindEndedResponse
	err := c.ask(ctx, rpc.OpHeld, rpc.FindEndedRequest{Subs: subs}, &out)
	return out.Ended, err
}
