package leader

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// reign is everything that a leader knows in one turn of its leadership. It is owned by the leader's goroutine, but for
// what is constant.
type reign struct {
	l          *Leader
	m          *shard.Machine
	term, turn uint64
	ctx        context.Context
	cancel     context.CancelFunc
	wg         sync.WaitGroup // its own goroutines
	stop       func()         // ends the sessions
	over       bool

	born time.Time
	last uint64 // the last seq given before: nothing above was ever handed out by an earlier leader
	now  time.Time

	sessions map[*session]struct{}
	byRouter map[string]*session
	silent   map[uint64]time.Time // lanes without a session: since when
	cursors  map[uint64]*cursor
	topics   map[uint64]*topic
	hot      hot

	// What waits for the next turn.
	opening   []opening
	asking    []*link
	telling   []*session // have named all that they hold
	departing []*link
	quits     []quit
	acking    []*session
	settling  []*cursor
	noting    int64 // bytes of their notes
	noteless  bool  // some did not fit
	marking   []*cursor
	reached   []*cursor // dispatch has come to a message that must not go out
	doomed    []uint64  // subscriptions that may have messages that nobody is to get any more
	senders   ring[*session]
	uploads   ring[*upload]
	keeping   []keeping
	drops     []shard.AbortUpload
	recheck   []uint64 // topics
	requests  []*request
	ends      []uint64
	trims     []shard.Trim
	lanesDue  bool
	pagesDue  bool

	interrupted []*cursor // shared cursors that have lost a router

	moved    []*cursor  // have messages that are kept at another address by now
	requeued []*requeue // answered when that is applied

	operations []*request           // of operators, likewise
	pauses     map[*cursor]struct{} // paused until a time
	news       news

	flying *turn              // the command in flight
	found  map[search]message // by the turn under construction; no seq: there is none
	runs   map[runSearch]run  // likewise
	spare  turn               // ... or the memory of the last one

	// Dispatch.
	ready     ring[*cursor]
	unsaid    []*session
	scratch   rpc.Deliver
	reads     ring[*cursor] // wait for memory to read into
	fetchers  ring[*link]   // likewise
	readBytes int64
	buffered  map[*cursor]struct{}
	starved   map[*cursor]struct{} // a read failed

	movers   ring[*cursor] // have messages that are to be moved
	carrying bool          // some are on their way
	requeues map[*requeue]struct{}

	pressure    rpc.Pressure // as all routers know it
	refusing    []*topic
	freeing     map[uint64]*freeing // by topic
	untold      []*topic            // whose subscribers may want to know their state
	cuts        map[uint64]uint64   // by subscription: its topic
	resuming    []uint64            // ... that go on in the next turn
	attachedNow int
	auditing    bool

	// Of shared cursors.
	awaited   map[*cursor]struct{} // some router has not said what it holds
	resting   map[*cursor]struct{} // some router has no link
	inquiring bool                 // meta is asked which routers are gone
	idle      map[uint64]idling

	timeline *clustertime.Timeline // as last passed to Reschedule

	nextTick, nextLanes, nextPages, nextAudit, nextExpiry, nextIdle time.Time
	nextStalls, nextRates                                           time.Time
}

func newReign(l *Leader, lead raft.Leadership) *reign {
	r := &reign{
		l: l, m: l.cfg.Machine, term: lead.Term, turn: lead.Epoch,
		now:      time.Now(),
		born:     time.Now(),
		last:     l.cfg.Machine.LastSeq(),
		sessions: map[*session]struct{}{},
		byRouter: map[string]*session{},
		silent:   map[uint64]time.Time{},
		cursors:  map[uint64]*cursor{},
		topics:   map[uint64]*topic{},
		hot:      hot{limit: l.cfg.HotBytes},
		buffered: map[*cursor]struct{}{},
		found:    map[search]message{},
		runs:     map[runSearch]run{},
		starved:  map[*cursor]struct{}{},
		freeing:  map[uint64]*freeing{},
		awaited:  map[*cursor]struct{}{},
		pauses:   map[*cursor]struct{}{},
		resting:  map[*cursor]struct{}{},
		idle:     map[uint64]idling{},
		cuts:     map[uint64]uint64{},
		requeues: map[*requeue]struct{}{},
	}
	r.ctx, r.cancel = context.WithCancel(context.Background())
	return r
}

// begin takes the shard over: first whatever the limits no longer allow, then publishes.
func (r *reign) begin() {
	for _, t := range r.m.Topics() {
		r.recheck = append(r.recheck, t.ID)
		r.freedIn(t.ID)
	}
	r.timeline = r.l.cfg.Raft.Timeline()
	r.m.Reschedule(r.timeline)
	r.beginNews()
	r.beginRefusing()
	r.doomed = r.m.WithPendingDeadLetters()
	r.beginCuts()
	r.l.rates.begin()
	r.l.log.Info("leading", "term", r.term, "index", r.m.Index(), "topics", len(r.recheck))
	r.l.metrics.leading(r)
	r.stop = r.l.cfg.Serve(r.term, &server{r})
}

// end throws the reign away: sessions are reset, requests answered, and nobody remembers.
func (r *reign) end(reason string) {
	if r.over {
		return
	}
	r.over = true
	r.l.reign = nil
	r.l.command.Stop()
	r.l.account(0)
	r.l.metrics.leading(nil)
	r.l.log.Info("no longer leading", "term", r.term, "reason", reason)
	r.cancel()
	r.stop()
	for s := range r.sessions {
		s.over = true
		s.Session.Close(reason)
	}
	if r.flying != nil {
		for _, q := range r.flying.requests {
			q.reply(nil, &rpc.UnavailableError{Text: "the leader changed: " + reason})
		}
	}
	for _, q := range slices.Concat(r.requests, r.operations) {
		q.reply(nil, r.l.notLeader())
	}
	for a := range r.requeues {
		r.answered(a, &rpc.UnavailableError{Text: "the leader changed: " + reason})
	}
	r.wg.Wait()
}

// post has f called on the goroutine, if the reign still lasts then. It may be called from anywhere.
func (r *reign) post(f func(*reign)) {
	r.l.box.put(func() {
		if !r.over {
			f(r)
		}
	})
}

// step does what there is to do after what has come in was taken; true if there is more at once.
func (r *reign) step() bool {
	r.now = time.Now()
	if timeline := r.l.cfg.Raft.Timeline(); timeline != r.timeline {
		r.timeline = timeline
		r.m.Reschedule(timeline)
	}
	r.countWaiting()
	if !r.now.Before(r.nextTick) {
		r.tick()
	}
	switch {
	case r.flying == nil:
		r.takeTurn()
	case !r.flying.retry.IsZero() && !r.now.Before(r.flying.retry):
		r.propose()
	}
	r.moveNext()
	more := r.dispatch()
	more = more || r.flying == nil && len(r.marking)+len(r.reached)+len(r.drops)+len(r.doomed) > 0 // dispatch stands still without marks, and a full disk is waiting
	for _, s := range r.unsaid {
		s.unsaid = false
		s.Flush()
	}
	clear(r.unsaid)
	r.unsaid = r.unsaid[:0]
	return more
}

// wait is how long nothing needs to be done if nothing comes in.
func (r *reign) wait() time.Duration {
	next := r.nextTick
	if f := r.flying; f != nil {
		if !f.retry.IsZero() && f.retry.Before(next) {
			next = f.retry
		}
	} else if deadline, ok := r.nextDeadline(); ok {
		// By the group's clock, which may be slower: then it is looked at again.
		at := r.now.Add(time.Duration(min(max(deadline-r.l.cfg.Raft.Now(), 1), 1000)) * time.Millisecond)
		if at.Before(r.nextExpiry) {
			at = r.nextExpiry
		}
		if at.Before(next) {
			next = at
		}
	}
	return max(0, next.Sub(r.now))
}

func (r *reign) status() Status {
	s := Status{Leading: true, Term: r.term, Sessions: len(r.sessions), Attached: r.attachedNow, HotBytes: r.hot.bytes, Reading: r.readBytes}
	for _, c := range r.cursors {
		s.InFlight += c.flight.held()
	}
	for s2 := range r.sessions {
		s.Waiting += len(s2.inbox)
		s.WaitingBytes += s2.waiting.Load()
	}
	return s
}
