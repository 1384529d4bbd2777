package admin

import (
	"context"
	"net/http"
	"time"
)

// DropFilter selects some of a subscription's dropped messages. The zero value selects all.
//
// The filter by time is approximate. A subscription's drop log does not record single drops, but extents: consecutive drops with
// the same cause and state. An extent that overlaps the period from Since to Until is selected as a whole.
type DropFilter struct {
	Since string `json:"-" query:"since" doc:"Only drops from this time on: an RFC 3339 time, or a duration ago such as 2h."`
	Until string `json:"-" query:"until" doc:"Only drops up to this time, in the same form."`
	Cause string `json:"-" query:"cause" doc:"Only drops with one of these causes, separated by commas."`
}

// DropsRequest is the request of Client.Drops.
type DropsRequest struct {
	SubscriptionRef
	DropFilter
}

// Drops lists the messages that a subscription has dropped, in groups by cause and time.
func (c *Client) Drops(ctx context.Context, req DropsRequest) (Drops, error) {
	return call[Drops](ctx, c, http.MethodGet, PathSubscription+"/drops", req)
}

// Drops summarizes a subscription's drop log.
type Drops struct {
	Groups   []DropGroup `json:"groups" doc:"The latest 500 groups, oldest first."`
	Omitted  uint64      `json:"omitted,omitempty" doc:"Number of earlier groups."`
	Total    DropGroup   `json:"total" doc:"The sum of all groups, including the omitted ones."`
	Shortage string      `json:"shortage,omitempty" doc:"Why fewer messages are recoverable than the limits allow: disk or quota."`
}

// DropGroup describes drops that have one cause and are close in time.
type DropGroup struct {
	Cause   string     `json:"cause,omitempty" doc:"Why the messages were dropped."`
	First   *time.Time `json:"first,omitempty" doc:"Time of the first drop."`
	Last    *time.Time `json:"last,omitempty" doc:"Time of the last drop."`
	From    uint64     `json:"from" doc:"Lower bound of their sequence numbers, or 0 if seeks have replayed them all."`
	Through uint64     `json:"through" doc:"Upper bound. The range can include other messages of the shard."`
	Amount
	Recoverable Amount `json:"recoverable" doc:"The dropped messages that can still be redelivered."`
	Redelivered uint64 `json:"redelivered" doc:"Number of messages that were redelivered, or replayed by a seek."`
	Moved       uint64 `json:"moved,omitempty" doc:"Number of messages that went to or from a dead-letter queue."`
	TotalsOnly  bool   `json:"totalsOnly,omitempty" doc:"The log has only these totals, and no longer lists the individual messages."`
	UpperBound  bool   `json:"upperBound,omitempty" doc:"The figures include totals that lie partly outside since and until."`
	ReplayFrom  uint64 `json:"replayFrom,omitempty" doc:"A history has erased messages, and a seek to this sequence number gets them back."`
}

// Erased returns the number of messages that cannot be redelivered, and were neither redelivered nor moved before.
func (g DropGroup) Erased() uint64 {
	return g.Messages - g.Recoverable.Messages - g.Redelivered - g.Moved
}

// RedeliverRequest is the request of Client.Redeliver and Client.RedeliverAll.
type RedeliverRequest struct {
	SubscriptionRef
	DropFilter
	Selector  string `json:"-" query:"selector" doc:"Only the messages that match this JMS selector."`
	From      uint64 `json:"-" query:"from" doc:"The first sequence number. Default: the oldest recoverable message."`
	Through   uint64 `json:"-" query:"through" minimum:"1" doc:"The last sequence number. Default: the subscription's lastSeq."`
	LeaveRoom bool   `json:"-" query:"leave-room" doc:"Fill the backlog only to half of its limits, to leave room for new messages."`
	DryRun    bool   `json:"-" query:"dry-run" doc:"Count the page's messages, whether or not they fit, and change nothing."`

	CountedMessages uint64 `json:"-" query:"counted-messages" doc:"For a dry run: the number of messages counted on earlier pages."`
	CountedBytes    uint64 `json:"-" query:"counted-bytes" doc:"Their size."`
}

// Redeliver appends copies of one page of recoverable dropped messages to the subscription's backlog. Repeating a request is
// safe. Most callers should use [Client.RedeliverAll], which handles paging and retries.
func (c *Client) Redeliver(ctx context.Context, req RedeliverRequest) (RedeliverPage, error) {
	return call[RedeliverPage](ctx, c, http.MethodPost, PathSubscription+"/redeliver", req)
}

// FullOfRuns is the value of RedeliverPage.Full when redelivering the selected messages would split the drop log into more
// extents (also called runs) than the nodes have memory for.
const FullOfRuns = "memory"

// RedeliverPage is the result of Client.Redeliver. A page may be empty even though more pages follow, so continue until Next is
// 0.
type RedeliverPage struct {
	Amount
	Next     uint64 `json:"next,omitempty" doc:"The value of from for the next page. Absent on the last page."`
	Full     string `json:"full,omitempty" doc:"Why the next message does not fit: max-messages, max-bytes, disk, suspended or memory."`
	Fitting  uint64 `json:"fitting,omitempty" doc:"For a dry run: how many messages fit. full says why the next one does not."`
	TooLarge uint64 `json:"tooLarge,omitempty" doc:"Messages that stay recoverable, because each alone exceeds max-bytes."`
	Total    uint64 `json:"total" doc:"Messages ever redelivered to the subscription. Unlike messages, it is exact after a retry."`

	ID      uint64 `json:"id" doc:"The value of id for further pages."`
	Through uint64 `json:"through" doc:"The value of through for further pages, which excludes copies that are dropped again."`
	Since   string `json:"since,omitempty" doc:"The value of since for further pages, as an absolute time."`
	Until   string `json:"until,omitempty" doc:"The value of until for further pages, as an absolute time."`
}
