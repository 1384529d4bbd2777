package waypoint

import (
	"context"
	"errors"
	"io"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// deadLetterPublisher publishes dead letters and requeued messages for the shard leaders on this node. It uses the
// node's waypoint client, so the target's policy, limits and pressure apply as they do to any publisher.
type deadLetterPublisher struct{ w *Waypoint }

// DeadLetterAddress returns the dead-letter address for address, or "" if it has none. It consults the local replica of meta,
// which is available as soon as a shard is. That replica may lag, so it also consults the policy that the waypoint
// client has acknowledged.
func (m deadLetterPublisher) DeadLetterAddress(address string, cause model.Cause) string {
	expired := cause == model.CauseExpired || cause == model.CauseMaxAge
	if policy, _ := m.w.meta.machine.Policy(); policy != nil {
		if to := policy.DeadLetterAddressFor(address, expired); to != "" {
			return to
		}
	}
	select {
	case <-m.w.clientReady:
		return m.w.client.DeadLetterAddress(address, expired)
	default:
		return ""
	}
}

var (
	errNotStored      = errors.New("the address has no queue, and no durable subscription that selects the message")
	errTargetGone     = errors.New("its subscription no longer exists, or no longer takes its address; requeue it to an address with --to")
	errOutcomeUnknown = errors.New("the outcome of the publish is unknown")
)

// Move publishes the letters concurrently, and returns the error of each one. When ctx ends, the unfinished publishes
// are canceled and their outcome is unknown.
func (m deadLetterPublisher) Move(ctx context.Context, letters []leader.MovedMessage) []error {
	errs := make([]error, len(letters))
	for i := range errs {
		errs[i] = errOutcomeUnknown
	}
	select {
	case <-m.w.clientReady:
	case <-ctx.Done():
		return errs
	}
	results := make(chan publishResult, 2*len(letters)) // a letter may get two results, if its tail fails while it is being refused
	pending := make(map[int]bool, len(letters))
	for i := range letters {
		l := &letters[i]
		if errs[i] = rewordForRequeue(l, m.admit(ctx, l.Address, queuePayer(l))); errs[i] != nil {
			continue
		}
		pending[i] = true
		p := store.Publish{Address: l.Address, Payload: l.Payload, Key: &l.Key, TargetSub: l.TargetSub, User: l.User,
			DeadLetterOf: l.DeadLetterOf, Receipt: receipt{i, results}, Cancel: ctx.Done()}
		if l.DeadLetterOf != 0 {
			// Without the queue, the letter might match only its own subscription, and be committed for no one.
			p.Type = store.QueueType
		}
		if l.Tail != nil {
			p.Tail = tailReader{l.Tail, receipt{i, results}}
		}
		errs[i] = errOutcomeUnknown
		m.w.client.Publish(p)
	}
	for len(pending) > 0 {
		select {
		case result := <-results:
			if pending[result.index] {
				errs[result.index] = rewordForRequeue(&letters[result.index], result.err)
				delete(pending, result.index)
			}
		case <-ctx.Done():
			return errs
		}
	}
	return errs
}

// rewordForRequeue replaces errors that were written for publishers, if the letter is requeued for one subscription.
func rewordForRequeue(l *leader.MovedMessage, err error) error {
	refusal, _ := errors.AsType[*amqp.Error](err)
	if l.TargetSub != 0 && (err == errNotStored || (refusal != nil && refusal.Condition == amqp.ErrCondNotFound)) {
		return errTargetGone
	}
	return err
}

// publishResult is the result of the letter at index.
type publishResult struct {
	index int
	err   error
}

// receipt implements store.Receipt for one letter.
type receipt struct {
	index   int
	results chan<- publishResult // has capacity for every result
}

func (r receipt) Done(result store.Result) { r.results <- publishResult{r.index, resultError(result)} }

// tailReader reports a read error as the result of its publish, because the waypoint client reports none for an aborted
// message. Reading fails if the source message is dropped meanwhile.
type tailReader struct {
	store.Tail
	receipt receipt
}

func (r tailReader) Read(b []byte) (int, error) {
	n, err := r.Tail.Read(b)
	if err != nil && !errors.Is(err, io.EOF) {
		r.receipt.results <- publishResult{r.receipt.index, err}
	}
	return n, err
}

// queuePayer returns the user to charge if the letter creates a queue, or "". Whoever pays for a queue also pays for its
// dead-letter queue, or a user could leave any number of them behind. Meta charges no one for a fixed one, or for the user's own.
func queuePayer(l *leader.MovedMessage) string {
	payer := strings.TrimPrefix(l.User, rpc.MovedFor)
	isRequeued := l.DeadLetterOf == 0 // an operator has chosen the address
	if isRequeued || payer == model.QueueOwner {
		return ""
	}
	return payer
}

// admit waits until a publish to address may proceed, or returns the reason why it may not.
func (m deadLetterPublisher) admit(ctx context.Context, address, payer string) error {
	for {
		admission := m.w.client.Admit(address)
		if admission.MissingQueue {
			admission = m.w.client.AdmitQueue(store.QueueRequest{Address: address, User: payer})
		}
		switch admission.Kind {
		case store.Durable:
			return nil
		case store.Reject:
			if _, isFullSubscription := admission.Err.Info["subscription"]; isFullSubscription {
				return nil // only the leader knows whether that subscription is to get the message
			}
			return admission.Err
		case store.Direct:
			return errNotStored
		}
		if !tick.Sleep(ctx, 20*time.Millisecond) {
			return ctx.Err()
		}
	}
}

func resultError(result store.Result) error {
	switch {
	case result.Kind == store.Committed:
		return nil
	case result.Kind == store.Unmatched:
		return errNotStored
	case result.Err != nil:
		return result.Err
	}
	return errOutcomeUnknown
}
