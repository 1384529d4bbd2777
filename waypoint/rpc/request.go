package rpc

import (
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
)

// Requests to meta's leader: their op, and the JSON bodies of request and response. All are idempotent by content, so a
// caller that got no answer simply asks again.
const (
	// OpOpen attaches a link to a subscription: OpenRequest, OpenResponse. It finds the subscription by its identity or makes it, waits until
	// it is active, and takes a new generation. Asking again takes another generation; the one that is not used harms nothing.
	OpOpen = "open"
	// OpLookup finds a subscription without attaching to it: LookupRequest, LookupResponse.
	OpLookup = "lookup"
	// OpRemove ends a subscription: RemoveRequest, no body. One that is gone already is a success.
	OpRemove = "remove"
	// OpLeave tells that a link is gone whose subscription stays, and why, so that meta knows when its timeout begins: LeaveRequest, no
	// body. A late or repeated one does nothing.
	OpLeave = "leave"
	// OpHeld is asked by a shard's leader: HeldRequest, HeldResponse.
	OpHeld = "held"
	// OpKeep has an address kept whose policy says so: KeepRequest, KeepResponse. It is answered when every publish that begins later is captured.
	OpKeep = "keep"
	// OpIdle tells, by a shard's leader, that nobody has used kept addresses for as long as their limits allow: IdleRequest, no body.
	OpIdle = "idle"
	// OpGone is asked by a shard's leader: GoneRequest, GoneResponse.
	OpGone = "gone"
	// OpIsolated reports what a router let through while it had no lease: IsolatedReport, no body.
	OpIsolated = "isolated"
	// OpHeard tells that a subscriber has confirmed a message that told it what it has missed: HeardRequest, no body.
	OpHeard = "heard"
)

// OpenRequest is the body of OpOpen.
type OpenRequest struct {
	Identity *pb.Identity `json:"identity"`
	Address  string       `json:"address"`
	Selector string       `json:"selector,omitempty"` // what it has of that; "": all
	// KeepsSelector: the link says nothing of it, and a subscription that is there stays as it is.
	KeepSelector bool         `json:"keeps_selector,omitempty"`
	Terminus     *pb.Terminus `json:"terminus"`
	Limits       model.Limits `json:"limits"` // what the subscriber named
	Router       string       `json:"router"`
	Incarnation  uint64       `json:"boot"`
}

// OpenResponse is the answer to OpOpen.
type OpenResponse struct {
	Sub       uint64        `json:"sub"`
	Gen       uint64        `json:"gen"`
	Name      string        `json:"name"` // what log, metrics and the CLI call it
	Address   string        `json:"address"`
	Selector  string        `json:"selector,omitempty"` // what it has of that; "": all
	Terminus  *pb.Terminus  `json:"terminus"`
	Limits    model.Limits  `json:"limits"` // in force: as adjusted to the policy's caps
	Shards    []uint32      `json:"shards"` // where its cursors are
	Created   bool          `json:"created"`
	Loss      PartitionLoss `json:"missed,omitzero"`
	AckedLoss PartitionLoss `json:"heard,omitzero"` // of Missed
}

// LookupRequest is the body of OpLookup.
type LookupRequest struct {
	Identity *pb.Identity `json:"identity"`
}

// LookupResponse is the answer to OpLookup. A subscription that is not there is refused with amqp:not-found.
type LookupResponse struct {
	Sub       uint64        `json:"sub"`
	Name      string        `json:"name"`
	Address   string        `json:"address"`
	Selector  string        `json:"selector,omitempty"` // what it has of that; "": all
	Terminus  *pb.Terminus  `json:"terminus"`
	Limits    model.Limits  `json:"limits"`
	Loss      PartitionLoss `json:"missed,omitzero"`
	AckedLoss PartitionLoss `json:"heard,omitzero"`
}

// RemoveRequest is the body of OpRemove.
type RemoveRequest struct {
	Sub   uint64 `json:"sub"`
	Owner string `json:"owner"`
	// Gen, if not 0: only while this generation is the newest, so that a link whose subscription was taken over does not remove it.
	Gen uint64 `json:"gen,omitempty"`
}

// What ended a link, in the order of the terminus expiry policies (3.5.6).
const (
	EventLinkDetach      = "link-detach"
	EventSessionEnd      = "session-end"
	EventConnectionClose = "connection-close"
)

// ReportDetachRequest is the body of OpLeave. It may come again when the session or connection of a detached link ends later.
type ReportDetachRequest struct {
	Sub   uint64 `json:"sub"`
	Gen   uint64 `json:"gen"`
	Event string `json:"event"`
}

// FindEndedRequest is the body of OpHeld: the subscriptions that a shard has cursors of. It asks after each election, and every few minutes.
type FindEndedRequest struct {
	Subs []uint64 `json:"subs"`
}

// FindEndedResponse answers OpHeld with those that meta has ended, or never made: to be dropped.
type FindEndedResponse struct {
	Ended []uint64 `json:"ended,omitempty"`
}

// OpenQueueRequest is the body of OpKeep.
type OpenQueueRequest struct {
	Address string `json:"address"`
	// AutoCreate asks to create the queue even if the policy does not declare it, because a client expects one.
	AutoCreate bool `json:"auto_create,omitempty"`
}

// OpenQueueResponse is the answer to OpKeep: the subscription that all receivers on the address share.
type OpenQueueResponse struct {
	Sub       uint64        `json:"sub"`
	Name      string        `json:"name"` // what log, metrics and the CLI call it
	Limits    model.Limits  `json:"limits"`
	Shard     uint32        `json:"shard"`
	Loss      PartitionLoss `json:"missed,omitzero"`
	AckedLoss PartitionLoss `json:"heard,omitzero"` // the part of Missed that a consumer has acknowledged
}

// ReportIdleRequest is the body of OpIdle.
type ReportIdleRequest struct {
	Subs []uint64 `json:"subs"`
}

// FindDeadRoutersRequest is the body of OpGone: routers that may hold deliveries, and are away.
type FindDeadRoutersRequest struct {
	Routers []RouterIncarnation `json:"routers"`
}

// FindDeadRoutersResponse answers OpGone with those that have no lease: it has run out, or they have stopped, or started anew.
type FindDeadRoutersResponse struct {
	Dead []RouterIncarnation `json:"gone,omitempty"`
}

// RouterIncarnation is a router's process.
type RouterIncarnation struct {
	Router      string `json:"router"`
	Incarnation uint64 `json:"boot"`
}

// AckLossRequest is the body of OpHeard.
type AckLossRequest struct {
	Sub  uint64        `json:"sub"`
	Loss PartitionLoss `json:"missed"`
}

// ReportLossRequest is the body of OpIsolated. It is sent after each period without a lease in which direct publishes were
// let through, also if there were none, so that meta need not wait for it.
type ReportLossRequest struct {
	Router      string `json:"router"`
	Incarnation uint64 `json:"boot"`
	// Period counts 1, 2, ... in this incarnation, so that meta can ignore a repeated report. It is 0 if meta may not
	// know the incarnation: that of an edge, or one that has ended.
	Period uint64 `json:"period"`
	// Epoch is the newest epoch that the router knew during the period; 0: none.
	Epoch uint64 `json:"epoch,omitempty"`
	// Incomplete says that the router died during the period, so the counts are too low.
	Incomplete bool               `json:"incomplete,omitempty"`
	From       int64              `json:"from"` // Unix milliseconds, by the router's clock
	Until      int64              `json:"until"`
	Counts     []*pb.AddressCount `json:"counts,omitempty"`
	// Other counts what was let through to addresses that the bounded table had no room for.
	Other uint64 `json:"other,omitempty"`
}
