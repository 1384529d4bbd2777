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

// deadLetterPublisher publishes dead letters and requeued messages (both are called letters here) for the shard leaders on this
// node. The letters go through the node's store client, so the policy, limits and throttling of the target address apply as for
// any other publisher.
type deadLetterPublisher struct{ w *Waypoint }

// DeadLetterAddress returns the dead-letter address for address, or "" if there is none. It first consults this node's replica of
// meta (the Raft group that holds the policy), because at startup that replica opens before the shards and the store client. The
// replica may lag, so if it gives no address, the store client's copy of the policy decides.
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

// CheckDeadLetter keeps dead letters from bypassing permissions (G13). A user who may not receive from an address could otherwise
// create a queue or subscription there, let its messages expire, and read them from the dead-letter queue. The move is therefore
// denied if the user who is responsible for cur may read the dead-letter queue, but not the message's original address.
func (m deadLetterPublisher) CheckDeadLetter(cur *shard.Cursor, address, to string, cause model.Cause) error {
	guard := m.w.cfg.Guard
	user := cur.Payer // the owner of a subscription, or the creator of a queue
	if cur.BoundQueue != "" {
		user = cur.Owner // The owner of a bound queue chose its bindings, and so decides which messages arrive.
	}
	isQueue := cur.Owner == model.QueueOwner
	switch {
	case user == auth.Anonymous, user == model.BridgeUser, user == model.QueueOwner:
		return nil // These names are not users, and so have no roles that could be revoked.
	case !guard.Required() && guard.UserID(user) == "":
		return nil // Without logins, an operator may name an owner that is not a user.
	case isQueue && !m.creatorCanCause(cur, cause):
		return nil
	case !m.hasLease():
		// Without a lease, this node may have missed a change of the roles. Allowing and denying could both be wrong, and neither
		// can be undone. So report that the check cannot be made yet, with an error other than move.ErrDenied.
		return errNoLease
	}
	permissions := guard.User(user)
	owner, source := cur.RuleKey(address)
	queue := model.DeadLetterQueue(to, owner, source)
	// A dead-letter address with ${user} expands to the owner's private queue. Treat that queue as readable even if the owner is
	// removed or has no roles, because the owner may get access to it later. The same goes for a bound queue's own dead-letter
	// queue.
	isOwn := !isQueue && queue != to
	mayReadQueue := isOwn || permissions.Check(auth.Receive, queue) == nil
	if mayReadQueue && permissions.Check(auth.Receive, address) != nil {
		return move.ErrDenied
	}
	return nil
}

// creatorCanCause reports whether the creator of a queue can, without help from another user, make a message become a dead letter
// for the given cause.
func (m deadLetterPublisher) creatorCanCause(queue *shard.Cursor, cause model.Cause) bool {
	if !isExpiry(cause) {
		return false // Causes other than expiry need a consumer or an operator.
	}
	// The creator controls expiry only if a client defined the queue or its limits. Otherwise the creator was merely the first to
	// use a queue that the policy declares.
	s := m.w.meta.machine.Named(&pb.SubscriptionRef{Id: queue.Sub})
	return s == nil || s.IsDefinedByClient() // Assume the worst if the local replica of meta does not have the queue yet.
}

func isExpiry(cause model.Cause) bool {
	return cause == model.CauseExpired || cause == model.CauseMaxAge
}

// hasLease reports whether the store client has a lease, which means that this node knows every change of the users and roles
// that meta has confirmed.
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

// Move publishes the letters concurrently, and returns one error for each letter, which is nil on success. When ctx is done, the
// unfinished publishes are canceled, and their error is errOutcomeUnknown.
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
	// Leave room for two results per letter, so that no sender blocks. The store client can refuse a large letter while
	// tailReader also reports a read error for that letter.
	results := make(chan publishResult, 2*len(letters))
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
			// Require that the dead-letter address has a queue. Otherwise the letter might match only the subscription that the
			// letter came from, and be committed without being stored for any subscription.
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

// rewordForRequeue replaces an error that is worded for publishers with one that helps the operator who requeues l. If l is meant
// for a specific subscription, and err shows that the subscription is gone or no longer accepts l, the result is errTargetGone.
// Otherwise the result is err.
func rewordForRequeue(l *leader.MovedMessage, err error) error {
	refusal, _ := errors.AsType[*amqp.Error](err)
	if l.TargetSub != 0 && (err == errNotStored || (refusal != nil && refusal.Condition == amqp.ErrCondNotFound)) {
		return errTargetGone
	}
	return err
}

// publishResult is the result of publishing letters[index] in Move.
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

// tailReader reads the tail of a large letter (the part of the message that is stored separately). A read fails if the source
// message is dropped during the move. The store client then aborts the publish without reporting a result, so tailReader reports
// the read error as the result.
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

// queuePayer returns the user to charge if the letter creates a queue, or "" for no user. The user who pays for a queue also pays
// for its dead-letter queue. Otherwise a user could leave any number of dead-letter queues behind. Meta charges no user for a
// dead-letter queue with a fixed address, or for the user's own dead-letter queue.
func queuePayer(l *leader.MovedMessage) string {
	payer := strings.TrimPrefix(l.User, rpc.MovedFor)
	isRequeued := l.DeadLetterOf == 0 // The letter is being requeued by an operator, so no user is charged.
	if isRequeued || payer == model.QueueOwner {
		return ""
	}
	return payer
}

// admit waits until a publish to address may proceed, or returns the reason for refusing the publish. If the address needs a
// queue that does not exist yet, admit has the queue created and charged to payer.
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
				// A subscription on the address is at its limit, but only the shard's leader knows whether that subscription
				// would receive this letter. Let the leader decide.
				return nil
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
