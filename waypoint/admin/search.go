package admin

import (
	"context"
	"net/http"
	"time"
)

// SearchRequest is the request of Client.Search.
type SearchRequest struct {
	Text    string `json:"-" query:"q" doc:"Up to 16 words that must each occur in the name, address, owner or blocked reason, in any case."`
	Type    string `json:"-" query:"type" enum:"queue,subscription" doc:"List only this type."`
	Sort    string `json:"-" query:"sort" enum:"risk,name,address,messages,bytes,used,age,in,out,dropped,consumers" doc:"Default: risk."`
	Reverse bool   `json:"-" query:"reverse" doc:"Reverse the order, which is ascending for text and descending for numbers."`
	Offset  uint64 `json:"-" query:"offset" doc:"Number of matches to skip."`
	Limit   uint64 `json:"-" query:"limit" minimum:"1" maximum:"500" doc:"Page size. Default: 50."`
}

// Search returns a page of the subscriptions and queues that match req, in the requested order. The order "risk" starts with the
// backlogs that are at a limit or will reach a limit, soonest first. The other backlogs follow, fullest first.
func (c *Client) Search(ctx context.Context, req SearchRequest) (SearchResult, error) {
	return call[SearchResult](ctx, c, http.MethodGet, PathSearch, req)
}

// SearchResult is a page of subscriptions and queues.
type SearchResult struct {
	Time    time.Time             `json:"time" doc:"When the node began to read these values."`
	Total   int                   `json:"total" doc:"Number of all subscriptions and queues."`
	Backlog Amount                `json:"backlog" doc:"The sum of all their backlogs."`
	Matches int                   `json:"matches" doc:"Number of matches on all pages."`
	Rows    []SubscriptionSummary `json:"rows" doc:"The matches on this page."`
}

// SubscriptionSummary holds the main values of a Subscription.
type SubscriptionSummary struct {
	ID      uint64 `json:"id" doc:"Unique in the cluster."`
	Name    string `json:"name" doc:"Subscription name, CONTAINER-ID/LINK-NAME, or the address of a queue."`
	Owner   string `json:"owner" doc:"The user that owns it; $operator for a queue."`
	Address string `json:"address" doc:"The address that it subscribes to."`
	Queue   bool   `json:"queue,omitempty" doc:"It is a queue, shared by all consumers of its address."`
	Bound   bool   `json:"bound,omitempty" doc:"It is a queue that is bound to exchanges, and so a shared subscription."`

	Messages           uint64  `json:"messages" doc:"Number of messages in the backlog."`
	Bytes              uint64  `json:"bytes" doc:"Size of the backlog."`
	OldestAgeSeconds   float64 `json:"oldestAgeSeconds" doc:"Age of the oldest message in the backlog."`
	Used               float64 `json:"used" doc:"The largest fraction of max-messages, max-bytes or max-age that the backlog has reached."`
	Limit              string  `json:"limit,omitempty" doc:"The limit that the backlog has reached, or will reach first. Absent if none."`
	TimeToLimitSeconds float64 `json:"timeToLimitSeconds,omitempty" doc:"Time until that limit is reached."`
	In                 float64 `json:"in" doc:"Messages published per second."`
	Out                float64 `json:"out" doc:"Messages settled or expired per second."`
	Dropped            uint64  `json:"dropped" doc:"Messages dropped since the creation."`
	Consumers          uint64  `json:"consumers" doc:"Number of attached consumers."`
	Blocked            string  `json:"blocked,omitempty" doc:"The name of its most important blocked reason."`
	// AllBlocked holds the names of all reasons why no messages flow ([BlockedReason]). The node searches this field, and does
	// not send it to clients.
	AllBlocked string `json:"-"`
	Unmatched  uint64 `json:"unmatched,omitempty" doc:"With the reason no-messages-yet, how many messages the selector recently rejected."`
	Error      string `json:"error,omitempty" doc:"Why the shard's statistics are missing. The numbers are then zero."`
}

// Summary returns the main values of s.
func (s *Subscription) Summary() SubscriptionSummary {
	seconds := func(text string) float64 {
		d, _ := time.ParseDuration(text) // an absent duration is 0
		return d.Seconds()
	}
	out := SubscriptionSummary{
		ID: s.ID, Name: s.Name, Owner: s.Owner, Address: s.Address, Queue: s.Owner == QueueOwner, Bound: s.Bound,
		Messages: s.Messages, Bytes: s.Bytes, OldestAgeSeconds: seconds(s.OldestAge), Used: s.Used(), Dropped: s.Dropped,
		Consumers: s.Consumers, Error: s.Error,
	}
	if s.AttachedNode != "" {
		out.Consumers = max(out.Consumers, 1)
	}
	if f := s.Forecast; f != nil {
		out.In, out.Out, out.Limit, out.TimeToLimitSeconds = f.In.Messages, f.Out.Messages, f.Limit, seconds(f.TimeToLimit)
	}
	for _, r := range s.BlockedReasons {
		out.AllBlocked += r.Reason + " "
	}
	if len(s.BlockedReasons) > 0 {
		out.Blocked = s.BlockedReasons[0].Reason
		out.Unmatched = s.BlockedReasons[0].Unmatched
	}
	return out
}
