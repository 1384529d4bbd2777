package waypoint

import (
	"context"
	"errors"
	"io"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
	"github.com/posthouse/posthouse/waypoint/internal/leader/move"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// deadLetterPublisher publishes dead letters and requeued messages for the shard leaders on this node. It uses the
// node's store client, so the target's policy, limits and pressure apply as they do to any publisher.
type deadLetterPublisher struct{ w *Waypoint }

// DeadLetterAddress returns the dead-letter address for address, or "" if it has none. It consults the local replica of meta,
// which is available as soon as a shard is. That replica may lag, so it also consults the policy that the store
// client has acknowledged.
func (m deadLetterPublisher) DeadLetterAddress(address string, cause model.Cause) string {
	expired := isExpiry(cause)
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

// IsDeadLetterAddress reports whether the policy in the local replica of meta sends dead letters to address.
func (m deadLetterPublisher) IsDeadLetterAddress(address string) bool {
	policy, _ := m.w.meta.machine.Policy()
	return policy != nil && policy.IsDeadLetterAddress(address)
}

// CheckDeadLetter keeps a user from reading an address through the dead letters of a backlog that it has set up (G13).
func (m deadLetterPublisher) CheckDeadLetter(cur *shard.Cursor, address, to string, cause model.Cause) error {
	guard := m.w.cfg.Guard
	user := cur.Payer // the owner of a subscription, or the creator of a queue
	if cur.BoundQueue != "" {
		user = cur.Owner // it has chosen the bindings
	}
	isQueue := cur.Owner == model.QueueOwner
	switch {
	case user == auth.Anonymous, user == model.BridgeUser, user == model.QueueOwner:
		return nil // these are not users, and have no roles to lose
	case !guard.Required() && guard.UserID(user) == "":
		return nil // without logins, an operator may invent an owner
	case isQueue && !m.creatorCanCause(cur, cause):
		return nil
	case !m.hasLease():
		// This node may have missed a change of the roles. Either decision could be wrong, and neither can be undone.
		return errNoLease
	}
	permissions := guard.User(user)
	owner, source := cur.RuleKey(address)
	queue := model.DeadLetterQueue(to, owner, source)
	// A user's own queue counts even while the user is removed or has no roles, because it may return with only that.
	// That includes the dead-letter queue of a queue that the user has bound.
	isOwn := !isQueue && queue != to
	mayReadQueue := isOwn || permissions.Check(auth.Receive, queue) == nil
	if mayReadQueue && permissions.Check(auth.Receive, address) != nil {
		return move.ErrDenied
	}
	return nil
}

// creatorCanCause reports whether the creator of a queue can bring about a dead letter alone.
func (m deadLetterPublisher) creatorCanCause(queue *shard.Cursor, cause model.Cause) bool {
	if !isExpiry(cause) {
		return false // it takes a consumer or an operator
	}
	// The creator may merely have been the first to use a queue that the policy declares.
	s := m.w.meta.machine.Named(&pb.SubscriptionRef{Id: queue.Sub})
	return s == nil || s.IsDefinedByClient() // the local replica of meta may lag
}

func isExpiry(cause model.Cause) bool {
	return cause == model.CauseExpired || cause == model.CauseMaxAge
}

// hasLease reports whether this node has every change of the users and roles that meta has confirmed.
func (m deadLetterPublisher) hasLease() bool {
	select {
	case <-m.w.clientReady:
		return m.w.client.PartitionedFor() == 0
	default:
		return false
	}
}

var (
	errNoLease        = errors.New("the shard's leader cannot check permissions without a lease from meta; see `posthouse cluster status`")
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

// tailReader reports a read error as the result of its publish, because the store client reports none for an aborted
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
