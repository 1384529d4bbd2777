package messaging

import (
	"context"
	"errors"
	"io"
	"time"

	"github.com/schollz/progressbar/v3"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/client"
)

// pubResult is the summary that pub prints.
type pubResult struct {
	Accepted int64   `json:"accepted"`
	Refused  int64   `json:"refused"`
	Unknown  int64   `json:"unknown"`
	Unsent   int64   `json:"unsent,omitempty"` // read from the input, but not sent; the input may have more
	Seconds  float64 `json:"seconds"`
	Error    string  `json:"error,omitempty"` // the error of the first message that was not accepted

	acceptedPrefix int // the number of messages before the first failure
}

// pipeline publishes messages asynchronously, and counts their outcomes in publishing order. At most pipeline.window messages
// await an outcome at a time.
type pipeline struct {
	publisher *client.Publisher
	window    int
	bar       *progressbar.ProgressBar
	// stopsAtFailure makes the pipeline send no more messages once any message has failed.
	stopsAtFailure bool

	pending []*client.Receipt // receipts not counted yet, oldest first
	result  pubResult
	stopped bool // no more messages are sent, because of a failure
}

// interruptGrace is how long pub waits for outstanding outcomes after an interrupt.
const interruptGrace = 2 * time.Second

// run publishes the messages from next until io.EOF or until ctx is canceled, and waits for the outcomes. If next fails, run
// returns that error, with a result that covers the earlier messages.
func (p *pipeline) run(ctx context.Context, next func() (client.Message, error)) (*pubResult, error) {
	defer p.bar.Finish()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(interruptGrace, p.publisher.Abort) })()
	start := time.Now()
	for !p.stopped {
		m, err := next()
		if errors.Is(err, io.EOF) || ctx.Err() != nil {
			break
		}
		if errors.Is(err, errTooLarge) {
			p.collect(0)
			p.count(err)
			continue
		}
		if err != nil {
			p.collect(0)
			return &p.result, err
		}
		p.publish(ctx, m)
	}
	p.collect(0)
	p.result.Seconds = time.Since(start).Seconds()
	return &p.result, nil
}

func (p *pipeline) publish(ctx context.Context, m client.Message) {
	// Wait for room in the window here, so that a failure of an earlier message can stop the pipeline before m is sent.
	// PublishAsync also waits for room, but would send m even if the earlier messages had timed out.
	p.collect(p.window - 1)
	if p.stopped {
		p.result.Unsent++
		return
	}
	receipt, err := p.publisher.PublishAsync(ctx, m)
	if err != nil {
		p.collect(0)
		p.count(err)
		return
	}
	p.pending = append(p.pending, receipt)
}

// collect counts the outcomes that have arrived, and waits until at most limit messages are pending.
func (p *pipeline) collect(limit int) {
	for len(p.pending) > 0 {
		oldest := p.pending[0]
		select {
		case <-oldest.Done():
		default:
			if len(p.pending) <= limit {
				return
			}
		}
		p.pending = p.pending[1:]
		p.count(oldest.Wait(context.Background())) // The wait needs no deadline, because --timeout or Publisher.Abort ends it.
	}
}

// count adds one message's outcome to p.result, and stops the pipeline if the outcome requires that.
func (p *pipeline) count(err error) {
	p.bar.Add(1)
	r := &p.result
	if err == nil {
		r.Accepted++
		return
	}
	nodeErr, _ := errors.AsType[*client.Error](err)
	isForbidden := nodeErr != nil && amqp.Symbol(nodeErr.Condition) == amqp.ErrCondUnauthorizedAccess
	isLoggedOut := errors.Is(err, client.ErrLoginRefused) || errors.Is(err, client.ErrLoginRequired)
	isInterrupted := errors.Is(err, client.ErrClosed) || errors.Is(err, context.Canceled)
	wasAbandoned := isLoggedOut || isInterrupted || errors.Is(err, context.DeadlineExceeded)
	switch {
	case errors.Is(err, client.ErrOutcomeUnknown):
		r.Unknown++
	case wasAbandoned:
		r.Unsent++
	default:
		r.Refused++
	}
	if r.Error == "" {
		r.acceptedPrefix = int(r.Accepted)
		r.Error = err.Error()
		if isInterrupted {
			r.Error = "interrupted while waiting for credit or an outcome"
		}
	}
	if p.stopsAtFailure {
		p.stopped = true
	}
	if wasAbandoned || isForbidden {
		// The following messages would fail in the same way.
		p.stopped = true
		p.publisher.Abort()
	}
}
