package clients

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
	"github.com/posthouse/posthouse/router/internal/txn"
	"github.com/posthouse/posthouse/storage/tick"
)

// How one connection finishes its work before a planned stop, or when its token has expired.
//
// A job is a stored message, or one from a balanced or closest address. A consumer that loses its connection in the
// middle of one makes another repeat it, or leaves a caller without a reply. So a connection passes through stages:
//
//	serving
//	   │  the drain begins
//	finishing   The store sends no more. Requests come only if the address has no consumer at a router that stays.
//	   │  the connection's turn has come, and it has no job or half of the period is over
//	sealed      No job is sent, not even one that was already on its way.
//	   │  each job has its outcome, and each request its reply
//	closing     New publishes are not taken. They stay unsettled, so the client sends them again at another node.
//	   │  each publish that was taken has its outcome, each transaction has ended, and each reply has arrived
//	closed
//
// Replies and direct topic messages flow until the end. At the deadline, the connection is closed in any stage.
//
// Publishes cannot be stopped by withdrawing credit, which some clients mishandle (see endpoint.Receiver.Withhold). Nor
// can they be released, because some clients take that for success.
//
// An edge skips the stage closing. It keeps its publishes when it moves, and sends them to its next interior router.

// drainStage is how far a connection has come in a drain.
type drainStage = uint32

const (
	stageServing drainStage = iota
	stageFinishing
	stageSealed
	stageClosing
)

const (
	// maxReplyGrace is how long a client that has acknowledged its last job may take to publish a result that is not
	// recognizable as a reply. A fifth of the drain period also bounds it.
	maxReplyGrace = time.Second
	// closeLinger lets a client read its last outcomes and replies. Some drop those that arrive together with the close.
	closeLinger = 50 * time.Millisecond
)

// connWork is the work in progress on the connection of a client or an edge. It implements finisher.
type connWork struct {
	isEdge       bool
	transactions *txn.Conn
	calls        delivery.CallCounter

	conn             atomic.Pointer[endpoint.Conn] // nil until the connection has opened
	stage            atomic.Uint32                 // a drainStage
	ignoredPublishes atomic.Int64                  // the publishes that were left unsettled in the stage closing

	mu                 sync.Mutex // serializes changes of stage, because drainConnection can overlap with a drain of the node
	drainsIndividually bool       // drainConnection has begun
}

// isDraining reports whether a drain has begun for the connection.
func (w *connWork) isDraining() bool { return w.stage.Load() != stageServing }

// processesPublish reports whether a publish is processed. It runs on the connection's reader goroutine.
func (w *connWork) processesPublish(d *endpoint.Delivery) bool {
	if w.stage.Load() != stageClosing {
		return true
	}
	state, transactional := d.State.(amqp.TransactionalState)
	switch {
	case transactional && w.transactions.HasBegun(state.TxnID):
		return true
	case d.Settled:
		// The client would not send it again. A transaction cannot commit without it, so it is repeated as a whole.
		return !transactional
	}
	w.ignoredPublishes.Add(1)
	return false
}

func (w *connWork) begin() (urgent bool) {
	w.advance(stageFinishing)
	// After advance, so that the jobs which the client releases do not come back to it.
	for l := range w.links {
		if link, ok := l.Data.(*quorumLink); ok {
			link.reportDrain()
		}
	}
	links := w.survey()
	return links.takesJobs || w.awaitsReplies(links)
}

func (w *connWork) finish(ctx context.Context, period drainPeriod) {
	await(ctx, func() bool { return !w.hasJobs() || time.Since(period.start) >= period.length/2 })
	w.advance(stageSealed)
	await(ctx, func() bool { return !w.hasJobs() })
	if w.isEdge {
		return
	}
	links := w.survey()
	if links.hadJobs && links.publishes {
		tick.Sleep(ctx, min(maxReplyGrace, period.length/5))
	}
	if ctx.Err() != nil {
		return // the drain may have been undone, which the next stage would not allow
	}
	w.advance(stageClosing)
	await(ctx, func() bool { return !w.awaitsOutcomes() && !w.transactions.HasWork() && !w.awaitsReplies(links) })
	if links.publishes {
		tick.Sleep(ctx, closeLinger)
	}
}

// drainConnection drains only this connection, for at most limit. It cannot be undone: the caller must close the connection.
func (w *connWork) drainConnection(ctx context.Context, limit time.Duration) {
	w.mu.Lock()
	w.drainsIndividually = true
	w.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	w.begin()
	w.finish(ctx, drainPeriod{start: time.Now(), length: limit})
}

func (w *connWork) resume() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.drainsIndividually {
		return true // it goes on finishing, and is closed by the caller of drainConnection
	}
	if w.stage.Load() == stageClosing {
		return false // the client sends its untaken publishes again only on a new connection
	}
	w.enterLocked(stageServing)
	return true
}

// advance enters a stage, unless the connection is further. Leaving the stage closing would let publishes overtake untaken ones.
func (w *connWork) advance(stage drainStage) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.enterLocked(max(stage, w.stage.Load()))
}

// enterLocked changes the stage. When it returns, no job is being sent that the new stage forbids.
func (w *connWork) enterLocked(stage drainStage) {
	w.stage.Store(stage)
	w.calls.Refuse(stage >= stageSealed)
	for l := range w.links {
		switch data := l.Data.(type) {
		case *durableLink:
			data.credit()
		case *consumer:
			data.Status() // takes the queue's lock, and so waits for a send in progress
		}
	}
}

// hasJobs reports whether the client is still working on a job.
func (w *connWork) hasJobs() bool {
	if w.transactions.HasRetirements() {
		return true
	}
	// The clients of an edge stay connected, so their replies go through its next interior router.
	if !w.isEdge && w.calls.OwesReplies() {
		return true
	}
	for l := range w.links {
		if carriesJobs(l) && l.Unsettled+l.Queued > 0 {
			return true
		}
	}
	return false
}

// awaitsOutcomes reports whether a publish that was taken, or a request to a transaction coordinator, is unsettled.
func (w *connWork) awaitsOutcomes() bool {
	ignoredPublishes := w.ignoredPublishes.Load() // first, so that a publish which arrives meanwhile does not hide an earlier one
	c := w.conn.Load()
	return c != nil && int64(c.Stats().UnsettledIn) > ignoredPublishes
}

// awaitsReplies reports whether closing the connection would lose a reply. A stored one waits for the client's return.
func (w *connWork) awaitsReplies(links linkSurvey) bool {
	return links.receivesDirect && w.calls.AwaitsReplies()
}

// linkSurvey says what kinds of links a connection has.
type linkSurvey struct {
	takesJobs      bool
	hadJobs        bool // at least one job has been sent
	publishes      bool
	receivesDirect bool
}

func (w *connWork) survey() (s linkSurvey) {
	for l := range w.links {
		if carriesJobs(l) {
			s.takesJobs = true
			s.hadJobs = s.hadJobs || l.Deliveries > 0
		}
		switch l.Data.(type) {
		case *publisher.Publisher:
			s.publishes = true
		case *consumer:
			s.receivesDirect = true
		}
	}
	return s
}

// links iterates over snapshots of the connection's links.
func (w *connWork) links(yield func(*endpoint.LinkInfo) bool) {
	c := w.conn.Load()
	var from endpoint.LinkPosition
	for more := c != nil; more; {
		var page []endpoint.LinkInfo
		page, from, more = c.Links(from)
		for i := range page {
			if !yield(&page[i]) {
				return
			}
		}
	}
}

func carriesJobs(l *endpoint.LinkInfo) bool {
	switch data := l.Data.(type) {
	case *durableLink:
		return data.carriesJobs()
	case *consumer:
		return data.entry.Balancer() != nil
	}
	return false
}

// await returns when done is true or ctx has ended. It polls, so that the path of a message need not notify a drain.
func await(ctx context.Context, done func() bool) {
	for pause := time.Millisecond; ctx.Err() == nil && !done(); pause = min(2*pause, 50*time.Millisecond) {
		tick.Sleep(ctx, pause)
	}
}
