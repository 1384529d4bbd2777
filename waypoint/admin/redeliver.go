package admin

import (
	"context"
	"errors"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
)

// The bounds of the exponential backoff between the retries of RedeliverAll.
const minRedeliverWait, maxRedeliverWait = 5 * time.Millisecond, time.Second

// redeliverRetryTime is how long RedeliverAll retries a request during a failover.
const redeliverRetryTime = time.Minute

// Redelivery is the progress or the result of Client.RedeliverAll.
type Redelivery struct {
	DryRun   bool   `json:"dryRun,omitempty"`
	Through  uint64 `json:"through"`  // the last sequence number that the redelivery covers
	Selected Amount `json:"selected"` // the recoverable messages that matched at the start
	// Redelivered may include messages of a concurrent redelivery to the same subscription.
	Redelivered uint64 `json:"redelivered"`
	Remaining   uint64 `json:"remaining"`          // the messages left over when a full backlog stopped the redelivery
	Full        string `json:"full,omitempty"`     // why the backlog has no room, or ""
	TooLarge    uint64 `json:"tooLarge,omitempty"` // the skipped messages that each exceed max-bytes
}

// RedeliverAll puts dropped messages back into a subscription's backlog. Only recoverable messages qualify, which are the dropped
// messages that are still on disk. RedeliverAll counts the messages that req selects, and then redelivers them page by page.
// During a failover, it retries a request for up to a minute.
//
// When the backlog is full, RedeliverAll returns with Redelivery.Full set and a nil error. With req.LeaveRoom, it waits for a
// consumer to make room instead, unless consuming cannot help: the subscription is suspended, or the nodes lack memory for the
// subscription's record of dropped messages ([FullOfRuns]). With req.DryRun, it changes nothing, and returns the result that a
// redelivery would have now.
//
// The function progress is called after each page, and may be nil. After an error, the result holds the progress that is known so
// far.
func (c *Client) RedeliverAll(ctx context.Context, req RedeliverRequest, progress func(Redelivery)) (Redelivery, error) {
	r := redeliverer{client: c, req: req}
	// Start with a dry run, which counts the messages and fixes the range to redeliver (see redeliverer.page). The dry run also
	// returns RedeliverPage.Total, the number of messages ever redelivered to the subscription. The growth of that number
	// measures our progress even if a later response is lost.
	count, err := r.count(ctx)
	done := Redelivery{DryRun: req.DryRun, Through: r.req.Through, Selected: count.Amount}
	if err != nil || count.Messages == 0 {
		done.TooLarge = count.TooLarge
		return done, err
	}
	if req.DryRun {
		done.Redelivered, done.TooLarge = count.Messages, count.TooLarge
		if req.stopsAt(count.Full) {
			done.Redelivered, done.Remaining, done.Full = count.Fitting, count.Messages-count.Fitting, count.Full
		}
		return done, nil
	}
	wait := minRedeliverWait
	for from := req.From; ; {
		page, err := r.page(ctx, from, nil)
		if err != nil {
			return done, err
		}
		from = page.Next
		done.Redelivered = max(done.Redelivered+page.Messages, page.Total-min(page.Total, count.Total))
		// Cap the result, because page.Total also counts concurrent redeliveries.
		done.Redelivered = min(done.Redelivered, count.Messages)
		done.TooLarge += page.TooLarge
		done.Full = page.Full
		if progress != nil {
			progress(done)
		}
		switch {
		case page.Next == 0:
			return done, nil
		case page.Full == "":
			continue
		case req.stopsAt(page.Full):
			r.req.From = from
			left, err := r.count(ctx)
			done.Remaining = left.Messages
			return done, err
		case page.Messages > 0:
			wait = minRedeliverWait // The consumer has made room, so reset the backoff.
		}
		backOff(ctx, &wait)
	}
}

// stopsAt reports whether a redelivery ends at a page with the given RedeliverPage.Full.
func (req *RedeliverRequest) stopsAt(full string) bool {
	consumerCanHelp := full != model.CauseSuspended.String() && full != FullOfRuns
	return full != "" && !(req.LeaveRoom && consumerCanHelp)
}

// redeliverer requests the pages of one redelivery.
type redeliverer struct {
	client    *Client
	req       RedeliverRequest
	connected bool // a request has succeeded
}

// count adds up the pages of a dry run.
func (r *redeliverer) count(ctx context.Context) (sum RedeliverPage, err error) {
	for from := r.req.From; ; {
		page, err := r.page(ctx, from, &sum.Amount)
		if sum.Full == "" {
			sum.Fitting += page.Fitting
			sum.Full = page.Full
		}
		sum.Messages += page.Messages
		sum.Bytes += page.Bytes
		sum.TooLarge += page.TooLarge
		sum.Total = page.Total
		if err != nil || page.Next == 0 {
			return sum, err
		}
		from = page.Next
	}
}

// page requests one page, with retries. It copies the subscription's ID and the range of seqs and times from the response into
// r.req, so that all later pages refer to the same dropped messages. If counted is not nil, the request is a dry run, and counted
// is the total of the earlier pages.
func (r *redeliverer) page(ctx context.Context, from uint64, counted *Amount) (RedeliverPage, error) {
	req := r.req
	req.From = from
	req.DryRun = counted != nil
	if req.DryRun {
		req.CountedMessages, req.CountedBytes = counted.Messages, counted.Bytes
	}
	wait := minRedeliverWait
	for start := time.Now(); ; backOff(ctx, &wait) {
		page, err := r.client.Redeliver(ctx, req)
		if err == nil {
			r.connected = true
			r.req.ID, r.req.Through = page.ID, page.Through
			r.req.Since, r.req.Until = page.Since, page.Until
			return page, nil
		}
		// Retry only during a failover. A network error counts as a failover only if an earlier request has succeeded, because
		// otherwise a wrong URL is more likely.
		_, responded := errors.AsType[*Error](err)
		isFailover := errors.Is(err, ErrUnavailable) || (r.connected && !responded)
		if !isFailover || ctx.Err() != nil || time.Since(start) > redeliverRetryTime {
			return page, err
		}
	}
}

// backOff sleeps for *wait or until ctx ends, and doubles *wait.
func backOff(ctx context.Context, wait *time.Duration) {
	select {
	case <-time.After(*wait):
	case <-ctx.Done():
	}
	*wait = min(*wait*2, maxRedeliverWait)
}
