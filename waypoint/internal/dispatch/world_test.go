package dispatch

import (
	"fmt"
	"hash/fnv"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// world plays the leader, the state machine and the clients around one cursor. It keeps its own record of every message,
// against which it checks each action.
type world struct {
	t         testing.TB
	cursor    *Cursor
	pool      Pool
	exclusive bool
	limits    model.Limits
	Conditions
	pendingJump int64 // how far a clock that may be wrong is ahead of Now

	messages []*stored // by seq minus 1
	clients  []*client

	onDisk      bool            // payloads have to be read
	loaded      map[uint64]bool // the waiting messages that have been read
	readThrough uint64          // the scan's messages are read up to here
	scanned     uint64          // the message that After has returned in this step
	maybeSeen   uint64          // Start.MaybeSeen

	priorityMarks shard.PriorityMarks
	seenMarks     shard.PriorityMarks // priorityMarks when the cursor began
	foundThrough  uint64              // NextAt knows the messages up to here

	// What the cursor has asked for and not got yet.
	wait        Action
	readWaiting []uint64
	disposed    []uint64

	log   []string // what has happened since the last command of a script
	steps int      // calls of Step, and of Backlog's methods about one message

	selectorsInStep int
}

// stored is the world's record of a message.
type stored struct {
	Message
	color     string
	expiresAt int64 // 0 for never
	shard.DeliveryState

	holder     *client
	outcome    *Outcome // given by holder, and not committed
	wasSent    bool
	sentAt     int64
	returns    int
	returnedAt int64
	crashes    int // of clients that held it
	refusedBy  []*client
	locked     bool
	withheld   bool
}

// client is the world's record of a consumer.
type client struct {
	name     string
	selects  string    // a color; empty to select everything
	consumer *Consumer // nil until it has reattached to a new leader
	credit   uint64
	draining bool
	noWindow bool
	active   bool // as of the last failover
	held     int  // its deliveries without an outcome
}

func newWorld(t testing.TB, exclusive bool, limits model.Limits) *world {
	w := &world{t: t, exclusive: exclusive, limits: limits, loaded: map[uint64]bool{}}
	w.Conditions = Conditions{Now: 1, Applied: 1, MayGrow: true, MayOvertake: true}
	w.startCursor()
	w.cursor.Reconciled()
	return w
}

// startCursor begins an epoch.
func (w *world) startCursor() {
	w.maybeSeen = min(w.Mark, uint64(len(w.messages)))
	w.seenMarks = slices.Clone(w.priorityMarks)
	for i, mark := range w.seenMarks {
		w.seenMarks[i] = min(mark, uint64(len(w.messages)))
	}
	w.foundThrough = 0
	w.cursor = New(Config{Backlog: w, Pool: &w.pool, Exclusive: w.exclusive, Limits: w.limits, Start: w.start()})
	w.cursor.Set(w.Conditions)
	w.readWaiting, w.disposed, w.wait = nil, nil, Action{}
}

func (w *world) start() Start {
	start := Start{MaybeSeen: w.maybeSeen, LastHistory: max(w.maybeSeen, w.seenMarks.Max())}
	for _, m := range w.messages {
		if m.Settled && start.Floor.Seq == m.Seq-1 {
			start.Floor = m.end()
		}
		if m.Settled {
			start.LastHistory = max(start.LastHistory, m.Seq)
		}
	}
	return start
}

func (w *world) message(seq uint64) *stored { return w.messages[seq-1] }

func (w *world) After(seq uint64) (*Message, bool) {
	w.steps++
	switch {
	case seq >= uint64(len(w.messages)):
		return nil, true
	case w.onDisk && seq >= w.readThrough:
		return nil, false
	}
	w.scanned = seq + 1
	return &w.message(seq + 1).Message, false
}

func (w *world) History(m *Message) History {
	return History{DeliveryState: w.message(m.Seq).DeliveryState, MaybeSeen: m.Seq <= max(w.maybeSeen, w.seenMarks.At(m.Priority))}
}

func (w *world) NextAt(p shard.Priority, after, _ uint64) (*Message, bool) {
	for _, m := range w.messages[after:] {
		if w.onDisk && m.Seq > w.foundThrough {
			return nil, false
		}
		if m.Priority == p && m.Group == 0 {
			return &m.Message, false
		}
	}
	return nil, true
}

func (w *world) HasPriorityMark(m *Message) bool { return m.Seq <= w.priorityMarks.At(m.Priority) }

func (w *world) IsLoaded(seq uint64) bool {
	w.steps++
	return !w.onDisk || w.loaded[seq]
}

// maxSelectorsInStep allows for the consumer's selector, and for two others: the owner's or one of each poll.
const maxSelectorsInStep = 3

func (w *world) Selects(x *Consumer, seq uint64) bool {
	if seq != w.scanned && !w.IsLoaded(seq) {
		w.t.Fatalf("a selector was evaluated on message %d, which is not in memory", seq)
	}
	w.steps++
	w.selectorsInStep++
	if w.selectorsInStep > maxSelectorsInStep {
		w.t.Fatalf("one Step has evaluated %d selectors", w.selectorsInStep)
	}
	return x.Data.(*client).selects == w.message(seq).color
}

func (w *world) IsExpired(m *Message) bool {
	at := w.message(m.Seq).expiresAt
	return at != 0 && at <= w.Now
}

func (w *world) InDoubtUntil(m *Message) int64 {
	if s := w.message(m.Seq); w.isInDoubt(s) {
		return s.expiresAt
	}
	return 0
}

func (w *world) isInDoubt(m *stored) bool {
	return w.pendingJump > 0 && m.expiresAt != 0 && m.expiresAt <= w.Now+w.pendingJump
}

func (w *world) IsLocked(seq uint64) bool   { return w.message(seq).locked }
func (w *world) HasWindow(x *Consumer) bool { return !x.Data.(*client).noWindow }

// publish stores a message. delay and ttl are in milliseconds, and 0 for none.
func (w *world) publish(group, color string, delay, ttl int64) *stored {
	m := &stored{color: color}
	m.Seq = uint64(len(w.messages)) + 1
	m.Time = w.Now
	m.Before = shard.Totals{Messages: m.Seq - 1, Bytes: (m.Seq - 1) * 100}
	m.After = shard.Totals{Messages: m.Seq, Bytes: m.Seq * 100}
	if group != "" {
		hash := fnv.New64a()
		hash.Write([]byte(group))
		m.Group = hash.Sum64()
	}
	if delay != 0 {
		m.Due = w.Now + delay
	}
	if ttl != 0 {
		m.expiresAt = w.Now + ttl
	}
	w.messages = append(w.messages, m)
	return m
}

func (w *world) join(name, selects string, credit uint64) *client {
	c := &client{name: name, selects: selects}
	w.clients = append(w.clients, c)
	w.attach(c)
	w.setCredit(c, credit, false)
	return c
}

// attach connects a client to the present cursor, with the deliveries and refusals that it remembers.
func (w *world) attach(c *client) {
	c.consumer = w.cursor.Join(JoinOptions{Data: c, HasSelector: c.selects != "", WasActive: c.active})
	for _, m := range w.messages {
		switch {
		case m.Settled:
		case m.holder == c:
			w.cursor.Adopt(c.consumer, w.cursor.Track(&m.Message))
		case slices.Contains(m.refusedBy, c):
			w.cursor.Refuse(c.consumer, w.cursor.Track(&m.Message))
		}
	}
	w.cursor.SetConnected(c.consumer, true)
	w.setCredit(c, c.credit, false)
}

func (w *world) setCredit(c *client, credit uint64, drain bool) {
	c.credit = credit
	c.draining = drain && credit > 0
	w.cursor.SetCredit(c.consumer, credit, drain)
}

func (w *world) leave(c *client) {
	w.clients = slices.DeleteFunc(w.clients, func(other *client) bool { return other == c })
	for _, m := range w.messages {
		if m.holder == c && m.outcome == nil {
			m.holder = nil
		}
	}
	if c.consumer != nil {
		w.cursor.Leave(c.consumer)
	}
}

// unsettled returns the messages for which a client owes an outcome, in the order of sending.
func (w *world) unsettled(c *client) (held []*stored) {
	for e := range c.consumer.Deliveries {
		if e.State == Sent {
			held = append(held, w.message(e.Seq))
		}
	}
	return held
}

// crash ends a client's link with the outcomes that its router would give.
func (w *world) crash(c *client) {
	held := w.unsettled(c)
	for i, m := range held {
		m.crashes++
		isLastResort := i == 0 && m.crashes > maxLosses
		w.settle(m, Outcome{Result: Returned, Failed: true, Counted: i == 0, Abandoned: i == 0})
		if w.limits.MaxDeliveries > 0 && len(held) > 1 && !isLastResort && w.cursor.Find(m.Seq).Outcome.Counted {
			w.t.Fatalf("message %d is blamed for a crash with %d deliveries", m.Seq, len(held))
		}
	}
	w.leave(c)
}

// settle gives the outcome of a message that a client holds.
func (w *world) settle(m *stored, o Outcome) {
	c := m.holder
	c.held--
	if o.Result == Returned {
		m.returns++
		m.returnedAt = w.Now
	}
	if o.Refused {
		m.refusedBy = append(m.refusedBy, c)
	}
	e := w.cursor.Delivery(c.consumer, m.Seq, m.Attempts)
	if e == nil {
		w.t.Fatalf("%s holds message %d, but the cursor disagrees", c.name, m.Seq)
	}
	if w.cursor.Settle(e, o) {
		m.outcome = &o
	} else {
		m.holder = nil
	}
}

// commit applies one command with everything that the cursor has asked for, and reports whether there was anything.
func (w *world) commit() bool {
	needed := w.cursor.Queued() > 0 || len(w.disposed) > 0 || w.wait.NeedsCommand || w.wait.Reason == WaitMark
	w.Applied = w.Now
	if w.wait.Reason == WaitMark && w.cursor.IsPrioritized() {
		w.priorityMarks.Raise(w.message(w.wait.Seq).Priority, w.wait.Seq+3)
	} else if w.wait.Reason == WaitMark {
		w.Mark = max(w.Mark, w.wait.Seq+3)
	}
	w.wait = Action{}
	w.cursor.Set(w.Conditions)
	w.cursor.Propose(func(*Entry) bool { return true })
	w.cursor.Committed(func(e *Entry) {
		m := w.message(e.Seq)
		m.holder, m.outcome = nil, nil
		m.Settled = e.Outcome.Result != Returned
		if e.Outcome.Result == Exhausted {
			w.logf("%d has reached max-deliveries", e.Seq)
		}
		if e.Outcome.Failed {
			m.Attempts++
		}
		if e.Outcome.Failed || e.Outcome.Delay != 0 {
			m.RetryAt = e.RetryAt
		}
		if e.Outcome.Counted {
			m.Failures++
		}
	})
	for _, seq := range w.disposed {
		w.drop(seq, seq)
	}
	w.disposed = nil
	return needed
}

// drop removes a range of messages from the backlog.
func (w *world) drop(from, through uint64) {
	for _, m := range w.messages[from-1 : through] {
		if m.holder != nil && m.outcome == nil {
			m.holder.held--
		}
		m.Settled, m.holder, m.outcome, m.locked = true, nil, nil, false
	}
	r := shard.Range{From: from, Through: through, Before: w.message(from).Before, After: w.message(through).After}
	w.cursor.Remove([]shard.Range{r}, nil)
}

// read finishes the reads that the cursor has asked for, and reports whether there were any.
func (w *world) read() bool {
	needed := w.readWaiting != nil || w.wait.Reason == WaitRead || w.wait.Reason == WaitFind
	if w.wait.Reason == WaitFind {
		w.foundThrough += 8
		w.wait = Action{}
	}
	if w.wait.Reason == WaitRead {
		w.readThrough = w.cursor.scanPosition() + 64
		w.wait = Action{}
	}
	if w.readWaiting != nil {
		for _, seq := range w.readWaiting {
			w.loaded[seq] = true
		}
		w.readWaiting = nil
		w.cursor.ReadDone()
	}
	return needed
}

// step carries out one action, and returns false if the cursor waits.
func (w *world) step() bool {
	w.steps++
	w.selectorsInStep = 0
	w.cursor.Set(w.Conditions)
	a := w.cursor.Step()
	switch a.Kind {
	case Wait:
		w.wait = a
		if a.Reason == WaitMark {
			w.wait.Seq = a.Entry.Seq // the entry may be reused before the commit
		}
	case Send:
		w.send(a.Consumer.Data.(*client), a.Entry)
	case Dispose:
		w.message(a.Entry.Seq).withheld = true
		w.disposed = append(w.disposed, a.Entry.Seq)
		w.logf("%d is disposed of", a.Entry.Seq)
	case ReadWaiting:
		if w.readWaiting != nil {
			w.t.Fatal("two reads at a time")
		}
		w.readWaiting = a.Seqs
	case Drained:
		c := a.Consumer.Data.(*client)
		c.credit, c.draining = 0, false
		w.logf("%s is drained", c.name)
	case RoleChanged:
		role := map[bool]string{false: "is active", true: "stands by"}[a.Consumer.Standby()]
		w.logf("%s %s", a.Consumer.Data.(*client).name, role)
	}
	w.scanned = 0
	return a.Kind != Wait
}

func (w *world) send(c *client, e *Entry) {
	m := w.message(e.Seq)
	switch {
	case c.credit == 0 || c.noWindow || uint64(c.held) >= w.limits.MaxInFlight || c.consumer.Standby() || w.Paused:
		w.t.Fatalf("%s got message %d, but cannot take one: %+v", c.name, m.Seq, c)
	case m.Settled || m.holder != nil || m.locked || m.withheld || m.Due > w.Applied || w.IsExpired(&m.Message) || m.RetryAt > w.Now:
		w.t.Fatalf("%s got a message that must not be sent: %+v", c.name, m)
	case w.isInDoubt(m):
		w.t.Fatalf("%s got message %d, which may have expired", c.name, m.Seq)
	case !c.wants(m):
		w.t.Fatalf("%s got message %d, which it does not want", c.name, m.Seq)
	case m.Seq > w.Mark && !w.HasPriorityMark(&m.Message), m.wasSent && !e.Redelivered, e.Attempts != m.Attempts:
		w.t.Fatalf("G4: message %d was sent as %+v with the mark at %d: %+v", m.Seq, e, w.Mark, m)
	case m.Seq != w.scanned && !w.IsLoaded(m.Seq):
		w.t.Fatalf("message %d was sent, but is not in memory", m.Seq)
	}
	c.credit--
	c.draining = c.draining && c.credit > 0
	c.held++
	m.holder, m.wasSent, m.sentAt = c, true, w.Now
	delete(w.loaded, m.Seq)
	again := ""
	if e.Redelivered {
		again = " again"
	}
	w.logf("%s gets %d%s", c.name, m.Seq, again)
}

func (c *client) wants(m *stored) bool {
	return (c.selects == "" || c.selects == m.color) && !slices.Contains(m.refusedBy, c)
}

// stepUntilIdle does what the cursor asks for, and nothing else, until it has nothing more to ask.
func (w *world) stepUntilIdle(step func() bool) {
	for {
		for step() {
		}
		if !w.read() && !w.commit() {
			return
		}
	}
}

// failover replaces the cursor. Uncommitted outcomes are lost, and the clients have to attach again.
func (w *world) failover() {
	for _, c := range w.clients {
		c.active = c.consumer != nil && !c.consumer.Standby()
		c.consumer = nil
	}
	for _, m := range w.messages {
		m.withheld = false
		if m.outcome == nil {
			continue
		}
		m.outcome = nil
		m.holder.held++
		m.refusedBy = slices.DeleteFunc(m.refusedBy, func(c *client) bool { return c == m.holder })
		if !slices.Contains(w.clients, m.holder) {
			m.holder = nil
		}
	}
	w.startCursor()
}

func (w *world) logf(format string, args ...any) {
	if w.log != nil {
		w.log = append(w.log, fmt.Sprintf(format, args...))
	}
}
