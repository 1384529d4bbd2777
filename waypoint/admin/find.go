package admin

import (
	"context"
	"net/http"
)

// PathFind is the path of Client.Find.
const PathFind = "/v1/search/messages"

// FindRequest is the request of Client.Find and Client.FindAll.
type FindRequest struct {
	Address   string `json:"-" query:"address" doc:"The address that the message was published to."`
	MessageID string `json:"-" query:"message-id" doc:"Its message-id, as peek prints it."`
	Seq       uint64 `json:"-" query:"seq" doc:"Its sequence number. With message-id, the sequence number at which the search starts."`
	After     uint64 `json:"-" query:"after" doc:"For the message at seq, only the subscriptions with a higher ID."`
}

// Findings is the result of Client.Find and Client.FindAll.
type Findings struct {
	Findings  []Finding `json:"findings" doc:"One entry for each message and subscription."`
	Searched  uint64    `json:"searched" doc:"Number of messages whose message-id was compared."`
	Next      uint64    `json:"next,omitempty" doc:"The value of seq for the next page. Absent on the last page."`
	NextAfter uint64    `json:"nextAfter,omitempty" doc:"The value of after for the next page."`
}

// Finding is the state of a message in one subscription or queue.
type Finding struct {
	Seq         uint64 `json:"seq" doc:"The message's sequence number."`
	ID          uint64 `json:"id" doc:"Subscription ID."`
	Name        string `json:"name" doc:"Subscription name."`
	Owner       string `json:"owner" doc:"The user that owns the subscription; $operator for a queue."`
	State       string `json:"state" doc:"One of the message states that the overview lists."`
	Conditional bool   `json:"conditional,omitempty" doc:"state applies only if the message matched the subscription, which is unknown."`
	DropState   string `json:"dropState,omitempty" doc:"For a drop: recoverable, erased, redelivered, dead-lettered or requeued."`
	DropInfo
}

// Find looks up a message, and returns a page of the message's states in the subscriptions of its address. A page may be empty
// even though more pages follow, so continue until Next is 0, or use [Client.FindAll].
//
// A search by MessageID finds only messages that are still stored, so an empty result does not prove that the message was never
// published.
func (c *Client) Find(ctx context.Context, req FindRequest) (Findings, error) {
	return call[Findings](ctx, c, http.MethodGet, PathFind, req)
}

// FindAll calls [Client.Find] for each page, and returns the combined result. Before each further page, FindAll calls proceed
// with the result so far, and stops if proceed returns false. proceed must not be nil.
func (c *Client) FindAll(ctx context.Context, req FindRequest, proceed func(Findings) bool) (Findings, error) {
	all := Findings{Findings: []Finding{}}
	for {
		page, err := c.Find(ctx, req)
		if err != nil {
			return all, err
		}
		all.Findings = append(all.Findings, page.Findings...)
		all.Searched += page.Searched
		all.Next, all.NextAfter = page.Next, page.NextAfter
		if page.Next == 0 || !proceed(all) {
			return all, nil
		}
		req.Seq, req.After = page.Next, page.NextAfter
	}
}
