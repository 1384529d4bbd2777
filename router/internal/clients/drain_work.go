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

// This file drains one connection, which means letting the client finish its work before the router closes the connection. That
// happens before a planned stop of the node, or when the client's login token has expired. drain.go gives each connection a turn
// within the drain period.
//
// A job is a message that a consumer is expected to process: a stored message, or a request on an address that passes each
// message to just one consumer (distribution balanced or closest). If a consumer loses its connection in the middle of a job,
// another consumer has to repeat the job, or a caller gets no reply. To avoid that, a connection passes through these stages:
//
//	serving
//	   │  the drain begins
//	finishing   The store sends no more jobs. Requests still arrive, but only if no other router that stays up has a consumer.
//	   │  the connection's turn has come, and either the client has no job or half of the period is over
//	sealed      No job is sent, even if the job has already reached this router.
//	   │  each job has an outcome, and each request a reply
//	closing     New publishes are ignored and stay unsettled, so the client sends them again at another node.
//	   │  each processed publish has an outcome, each transaction has ended, and each reply has arrived
//	closed
//
// Replies and direct (not stored) topic messages flow until the end. At the deadline, the connection is closed regardless of its
// stage.
//
// The closing stage ignores publishes because the alternatives are unsafe. The router cannot withdraw credit, which some clients
// mishandle (see endpoint.Receiver.Withhold). Nor can it release the publishes, because some clients treat the outcome released
// as success.
//
// The connection of an edge router skips the closing stage, because the edge keeps its publishes, and sends them to the next
// interior router that it connects to.

type drainStage = uint32

const (
	stageServing drainStage = iota
	stageFinishing
	stageSealed
	stageClosing
)

const (
	// maxReplyGrace is how long a connection still accepts publishes after its last job is acknowledged. The client may be about
	// to publish the job's result, which the router cannot always recognize as a reply. The wait is also at most a fifth of the
	// drain period.
	maxReplyGrace = time.Second
	// closeLinger gives a client time to read its last outcomes and replies. Some clients drop frames that arrive together with
	// the close.
	closeLinger = 50 * time.Millisecond
)

// connWork is the work in progress on the connection of a client or an edge. It implements finisher.
type connWork struct {
	isEdge       bool
	transactions *txn.Conn
	calls        delivery.CallCounter

	conn             atomic.Pointer[endpoint.Conn] // nil until the connection has opened
	stage            atomic.Uint32                 // a drainStage
	ignoredPublishes atomic.Int64                  // publishes left unsettled in stageClosing

	mu                 sync.Mutex // serializes changes of stage, because drainConnection can overlap with a drain of the node
	drainsIndividually bool       // drainConnection has begun
}

func (w *connWork) isDraining() bool { return w.stage.Load() != stageServing }

// processesPublish reports whether the publish d must be processed, rather than ignored because the connection is in
// stageClosing. It runs on the connection's reader goroutine.
func (w *connWork) processesPublish(d *endpoint.Delivery) bool {
	if w.stage.Load() != stageClosing {
		return true
	}
	state, transactional := d.State.(amqp.TransactionalState)
	switch {
	case transactional && w.transactions.HasBegun(state.TxnID):
		return true
	case d.Settled:
		// The client would not resend a pre-settled publish, so process it. The exception is a publish that would be the first
		// work of a transaction. Ignoring that publish is safe, because the transaction then cannot commit, and the client
		// repeats the whole transaction.
		return !transactional
	}
	w.ignoredPublishes.Add(1)
	return false
}

func (w *connWork) begin() (urgent bool) {
	w.advance(stageFinishing)
	// Report the drain to the clients that watch the router's health at the address $quorum, so that they release their
	// prefetched jobs. The connection must already be in stageFinishing, or the store could send the released jobs to the same
	// client again.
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
		return // Do not enter stageClosing, which cannot be undone, because the drain may have been canceled.
	}
	w.advance(stageClosing)
	await(ctx, func() bool { return !w.awaitsOutcomes() && !w.transactions.HasWork() && !w.awaitsReplies(links) })
	if links.publishes {
		tick.Sleep(ctx, closeLinger)
	}
}

// drainConnection drains only this connection, for at most limit. This drain cannot be canceled, and the caller must close the
// connection afterward.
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
		return true // The connection continues to drain, and the caller of drainConnection closes it.
	}
	if w.stage.Load() == stageClosing {
		return false // the client resends ignored publishes only on a new connection
	}
	w.enterLocked(stageServing)
	return true
}

// advance enters a stage, unless the connection is already in a later stage. Going back from stageClosing would break the order
// of publishes, because new ones would be processed before the client has resent the ignored ones.
func (w *connWork) advance(stage drainStage) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.enterLocked(max(stage, w.stage.Load()))
}

// enterLocked changes the stage. After it returns, no job that the new stage forbids is still being sent.
func (w *connWork) enterLocked(stage drainStage) {
	w.stage.Store(stage)
	w.calls.SetRefusesJobs(stage >= stageSealed)
	for l := range w.links {
		switch data := l.Data.(type) {
		case *durableLink:
			data.credit()
		case *consumer:
			data.Status() // Called only to take the subscriber's lock, and so to wait for a send in progress.
		}
	}
}

// hasJobs reports whether the client is still working on a job.
func (w *connWork) hasJobs() bool {
	if w.transactions.HasRetirements() {
		return true
	}
	// A client that has not yet replied to a request is still working on that job. But do not wait for the replies of an edge,
	// because the edge's clients stay connected to it, and can reply through the edge's next interior router.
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

// awaitsOutcomes reports whether a processed publish, or a request to a transaction coordinator, is still unsettled.
func (w *connWork) awaitsOutcomes() bool {
	// UnsettledIn includes the ignored publishes, so subtract them. Read their count first. Otherwise a publish that is ignored
	// between the two reads would be subtracted without being in UnsettledIn, and would hide a processed publish.
	ignoredPublishes := w.ignoredPublishes.Load()
	c := w.conn.Load()
	return c != nil && int64(c.Stats().UnsettledIn) > ignoredPublishes
}

// awaitsReplies reports whether closing the connection would lose a reply. Only direct replies can be lost, because a stored
// reply waits until the client reconnects.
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

// await blocks until done returns true or ctx has ended. It polls, so that the message path does not have to notify a drain.
func await(ctx context.Context, done func() bool) {
	for pause := time.Millisecond; ctx.Err() == nil && !done(); pause = min(2*pause, 50*time.Millisecond) {
		tick.Sleep(ctx, pause)
	}
}
