package client

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// keeper has meta keep addresses whose policy says so, when they are used for the first time. Publishers wait for the table to say that an address is kept, so that
// they are as sure of it as of any capture; receivers need the subscription's id, which is remembered for the next of them.
type keeper struct {
	mu      sync.Mutex
	all     map[rpc.OpenQueueRequest]*keeping
	waiting []*keeping
	askers  int

	onQueue atomic.Pointer[func(address string)]
}

// keeping is what is known of one address.
type keeping struct {
	request rpc.OpenQueueRequest
	done    chan struct{} // closed when the rest is set
	answer  rpc.OpenQueueResponse
	err     *amqp.Error // it is not kept, for this reason
	until   time.Time   // so long the reason is taken for granted
}

const (
	// maxAskers bounds the requests at a time.
	maxAskers = 32
	// maxKeepings bounds what is remembered, and how many addresses may be waited for: a publisher may name another one in each message.
	maxKeepings = 4096
	// refusedFor is how long a refusal is told without asking again.
	refusedFor = time.Second
)

func (k *keeping) over() bool {
	select {
	case <-k.done:
		return true
	default:
		return false
	}
}

// ask returns what is known of an address that meta is asked for, or was; fresh: what it has said before does not count.
func (a *Client) ask(request rpc.OpenQueueRequest, fresh bool) *keeping {
	r := &a.keeper
	r.mu.Lock()
	defer r.mu.Unlock()
	k := r.all[request]
	if k != nil && (!k.over() || k.err != nil && time.Now().Before(k.until) || k.err == nil && !fresh) {
		return k
	}
	k = &keeping{request: request, done: make(chan struct{})}
	if len(r.all) >= maxKeepings && !r.makeRoom() {
		k.err = localRefusal(0, model.ReasonStreamFull, retryAfter)
		close(k.done)
		return k
	}
	if r.all == nil {
		r.all = map[rpc.OpenQueueRequest]*keeping{}
	}
	r.all[request] = k
	r.waiting = append(r.waiting, k)
	if r.askers < maxAskers && a.begin(a.askKeeps) {
		r.askers++
	}
	return k
}

// makeRoom forgets some that are not waited for; false if there are none. The lock is held.
func (r *keeper) makeRoom() bool {
	before := len(r.all)
	for request, k := range r.all {
		if k.over() {
			delete(r.all, request)
		}
		if len(r.all) <= before/2 {
			break
		}
	}
	return len(r.all) < before
}

func (r *keeper) next() *keeping {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.waiting) == 0 {
		r.askers--
		return nil
	}
	k := r.waiting[0]
	r.waiting[0] = nil
	r.waiting = r.waiting[1:]
	return k
}

// askKeeps asks meta for one address after the other.
func (a *Client) askKeeps() {
	for k := a.keeper.next(); k != nil; k = a.keeper.next() {
		err := a.askKeep(k)
		if err != nil {
			k.err, k.until = err, time.Now().Add(refusedFor)
		}
		close(k.done)
		a.changed()
	}
}

// askKeep asks until there is an answer. While there is none, because meta has no leader, publishers wait; a router without a lease needs none.
func (a *Client) askKeep(k *keeping) *amqp.Error {
	for {
		ctx, cancel := context.WithTimeout(a.ctx, a.cfg.OpenTimeout)
		err := a.askMeta(ctx, rpc.OpKeep, &k.request, &k.answer)
		cancel()
		switch e := (*amqp.Error)(nil); {
		case err == nil:
			a.awaitKept(k.request.Address)
			return nil
		case errors.As(err, new(noAnswer)) && a.ctx.Err() == nil && a.lease.is() != isolated:
		case errors.As(err, &e):
			return e
		default:
			return amqp.Errorf(amqp.ErrCondInternalError, "%v", err)
		}
	}
}

// awaitKept waits until the table says so, which it does as soon as meta has answered, but for a router that is only getting its lease.
func (a *Client) awaitKept(address string) {
	for range 50 {
		if a.lease.table.Load().capture(address) == kept {
			return
		}
		select {
		case <-time.After(20 * time.Millisecond):
		case <-a.ctx.Done():
			return
		}
	}
}

// admitKept says what to do with a publish to an address that is to be kept, and is not known to be.
func (a *Client) admitKept(request rpc.OpenQueueRequest) store.Admission {
	if k := a.ask(request, true); k.over() && k.err != nil {
		return store.Admission{Kind: store.Reject, Err: k.err}
	}
	return store.Admission{Kind: store.Wait, Err: errNoQuorum, Timeout: a.createTimeout()}
}

// createTimeout is how long a client waits for a queue to be created.
func (a *Client) createTimeout() time.Duration {
	if a.lease.is() == isolated {
		return a.cfg.WaitForLeader
	}
	return a.cfg.OpenTimeout
}

// isQueue reports whether an address is a queue, declared by the policy or auto-created, as far as this router knows.
func (a *Client) isQueue(address string) bool { return a.lease.table.Load().isQueue(address) }

// AdmitQueue is Admit for a publish that must go to a queue. It has the queue auto-created, and never returns Direct.
func (a *Client) AdmitQueue(address string) store.Admission {
	if a.isQueue(address) {
		if admission := a.Admit(address); admission.Queue || admission.Kind == store.Wait || admission.Kind == store.Reject {
			return admission
		}
	}
	return a.admitKept(rpc.OpenQueueRequest{Address: address, AutoCreate: true})
}

// ResolveQueue implements store.Store. The address table already lists every queue, so only creation needs a request.
func (a *Client) ResolveQueue(address string, create bool, done func(bool, *amqp.Error)) bool {
	if create {
		a.createQueue(address, func(err *amqp.Error) { done(err == nil, err) })
	}
	return create
}

// createQueue auto-creates the queue at an address. It calls done on another goroutine, within Config.OpenTimeout. After
// a nil error, every router with a lease stores publishes to the address.
func (a *Client) createQueue(address string, done func(*amqp.Error)) {
	k := a.ask(rpc.OpenQueueRequest{Address: address, AutoCreate: true}, true)
	started := a.begin(func() {
		ctx, cancel := context.WithTimeout(a.ctx, a.createTimeout())
		defer cancel()
		select {
		case <-k.done:
			done(k.err)
		case <-ctx.Done():
			done(errNoQuorum)
		}
	})
	if !started {
		go done(errNoQuorum)
	}
}

// OnQueue sets the function that is called when an address has become a queue without a policy change. It must not block.
func (a *Client) OnQueue(f func(address string)) { a.keeper.onQueue.Store(&f) }

// notifyQueues calls the OnQueue function for the queues that a change of the table added.
func (a *Client) notifyQueues(added []string) {
	if f := a.keeper.onQueue.Load(); f != nil {
		for _, address := range added {
			if a.isQueue(address) {
				(*f)(address)
			}
		}
	}
}

// openKept joins a receiver to the subscription that all receivers on its address share. It needs no generation: its router counts its links.
func (s *Subscription) openKept(ctx context.Context) error {
	if s.asked.limits != (model.Limits{}) {
		return amqp.Errorf(amqp.ErrCondNotAllowed, "%q is a queue, and one consumer cannot set its limits; "+
			"remove the posthouse: link properties, and use a policy or `posthouse subscription set`", s.req.Source.Address)
	}
	k := s.agent.ask(rpc.OpenQueueRequest{Address: s.req.Source.Address}, false)
	select {
	case <-k.done:
	case <-ctx.Done():
		return noAnswer{unavailable()}
	}
	if k.err != nil {
		return k.err
	}
	s.info = store.SubscriptionInfo{Name: k.answer.Name, Source: *s.req.Source}
	s.missed, s.heard = k.answer.Loss, k.answer.AckedLoss // the answer may be old; join applies later notices
	s.link = link{k.answer.Sub, s.agent.links.Add(1)}
	s.join(s.agent.shardOf(k.answer.Shard))
	return nil
}

// reopen looks for another subscription on a kept address when the one that was remembered is gone; false if that has been tried. The lock is held.
func (s *Subscription) reopenLocked() bool {
	if !s.req.Queue || s.phase != joining || s.reopened || s.detached {
		return false
	}
	s.reopened = true
	s.phase, s.sent, s.in = opening, false, nil
	r := &s.agent.keeper
	r.mu.Lock()
	defer r.mu.Unlock()
	if k := r.all[rpc.OpenQueueRequest{Address: s.req.Source.Address}]; k != nil && k.over() && k.answer.Sub == s.link.sub {
		delete(r.all, k.request)
	}
	return true
}
