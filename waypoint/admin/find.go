package admin

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
)

// PathFind is the path of Client.Find.
const PathFind = "/v1/search/messages"

// FindRequest is the request of Client.Find and Client.FindAll.
type FindRequest struct {
	Address   string `json:"-" query:"address" doc:"The address that the message was published to."`
	MessageID string `json:"-" query:"message-id" doc:"Its message-id, as peek prints it."`
	Seq       uint64 `json:"-" query:"seq" doc:"Its sequence number. With message-id, the sequence number at which the search starts."`
	After     uint64 `json:"-" query:"after" doc:"For the message at seq, only the subscriptions with a higher ID."`

	DeadLettersOf string `json:"-" query:"dead-letters-of" doc:"If address is a dead-letter queue: only the messages published to this address."`
	OriginalSeq   uint64 `json:"-" query:"original-seq" doc:"With dead-letters-of: the message's sequence number before it was dead-lettered."`
}

// Findings is the result of Client.Find and Client.FindAll.
type Findings struct {
	Findings  []Finding `json:"findings" doc:"One entry for each message and subscription."`
	Searched  uint64    `json:"searched" doc:"Number of messages whose message-id was compared."`
	Next      uint64    `json:"next,omitempty" doc:"The value of seq for the next page. Absent on the last page."`
	NextAfter uint64    `json:"nextAfter,omitempty" doc:"The value of after for the next page."`

	DeadLetterQueues []string `json:"deadLetterQueues,omitempty" doc:"On the last page: further addresses to search, with dead-letters-of."`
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
	ReplayFrom  uint64 `json:"replayFrom,omitempty" doc:"A history has the erased message, and a seek to this sequence number gets it back."`
	DropInfo

	DeadLetterSource string `json:"deadLetterSource,omitempty" doc:"With dead-letters-of: the subscription that dead-lettered the message."`
	DeadLetterReason string `json:"deadLetterReason,omitempty" doc:"Why it did so."`
}

// Find looks up a message, and returns a page of the message's states in the subscriptions of its address. A page may be empty
// even though more pages follow, so continue until Next is 0, or use [Client.FindAll].
//
// A search by MessageID finds only messages that are still stored, so an empty result does not prove that the message was never
// published.
func (c *Client) Find(ctx context.Context, req FindRequest) (Findings, error) {
	return call[Findings](ctx, c, http.MethodGet, PathFind, req)
}

// FindAll calls [Client.Find] for each page of the address, and then for each page of its dead-letter queues, and returns the
// combined result. Before each further page, FindAll calls proceed with the result so far, and stops if proceed returns false.
// proceed must not be nil.
//
// DeadLetterQueues in the result lists the queues that were not searched to the end, because proceed returned false, or because
// the caller may not read them.
func (c *Client) FindAll(ctx context.Context, req FindRequest, proceed func(Findings) bool) (Findings, error) {
	all := Findings{Findings: []Finding{}}
	last, err := c.findPages(ctx, req, &all, proceed)
	all.Next, all.NextAfter = last.Next, last.NextAfter
	mayHaveMoved := func(f Finding) bool { return f.DropState == "dead-lettered" || f.State == "unknown" }
	if req.MessageID == "" && len(all.Findings) > 0 && !slices.ContainsFunc(all.Findings, mayHaveMoved) {
		// The state of this sequence number is known in every subscription, so spare the scan of the dead letters.
		return all, err
	}
	for _, queue := range last.DeadLetterQueues {
		isSearched := false
		if proceed(all) {
			end, err := c.findPages(ctx, req.InDeadLetterQueue(queue), &all, proceed)
			if err != nil && !errors.Is(err, ErrForbidden) {
				return all, fmt.Errorf("searching the dead-letter queue %q: %w", queue, err)
			}
			isSearched = err == nil && end.Next == 0
		}
		if !isSearched {
			all.DeadLetterQueues = append(all.DeadLetterQueues, queue)
		}
	}
	return all, err
}

// InDeadLetterQueue returns the request that looks for the same message in one of Findings.DeadLetterQueues.
func (r FindRequest) InDeadLetterQueue(queue string) FindRequest {
	in := FindRequest{Address: queue, MessageID: r.MessageID, DeadLettersOf: r.Address}
	if r.MessageID == "" {
		in.OriginalSeq = r.Seq
	}
	return in
}

// findPages adds the pages of one address to all, and returns the last page that it has read.
func (c *Client) findPages(ctx context.Context, req FindRequest, all *Findings, proceed func(Findings) bool) (Findings, error) {
	for {
		page, err := c.Find(ctx, req)
		all.Findings = append(all.Findings, page.Findings...)
		all.Searched += page.Searched
		if err != nil || page.Next == 0 || !proceed(*all) {
			return page, err
		}
		req.Seq, req.After = page.Next, page.NextAfter
	}
}
