package dispatch

// A forwarding rule passes the messages of an exclusive subscription to another cluster, which may refuse some
// addresses for hours. So each address is a group, and one that is refused holds up no other.
//
// Many messages of an address are in flight at once, and none may overtake one that is refused. Each therefore names
// the one that was sent before it, and the other cluster refuses it unless it has stored that one. After a refusal the
// address waits for all its outcomes, pauses, and starts again from its oldest message, as in go-back-N. It is held
// until a message is accepted, and its retries count toward a budget (retry_budget.go).
//
// The rule's bridge could not keep this chain itself: it does not know whether a message that it has returned will come
// again, or has been dropped.

// pipeline is the state of one address of a cursor that forwards. Its methods accept nil.
type pipeline struct {
	inFlight int    // the entries that are Sent
	last     uint64 // the number of the message that the next one must follow; 0 if none is in flight
	window   int    // bounds inFlight after a refusal, and doubles with each round trip; 0 is no bound
	pause    int64  // the length of the last pause; 0 if a message has been accepted since
	retryAt  int64  // when that pause ends
	heldAt   int64  // when the first of these pauses began
	lane     *lane  // has admitted the next retry; nil if none has
}

// pipelineBytes is the heap size of a pipeline.
const pipelineBytes = 64

// The pause of a refused address doubles from firstPause to usualPause, in milliseconds. If there are many addresses or
// the message is large, it grows further, so that a few addresses do not use up the retryBudget.
const (
	firstPause      = 100
	usualPause      = 3200
	pausePerAddress = 10
	maxCrowdPause   = 60_000 // bounds the sum of pausePerAddress
)

// Number returns the model.Stamp.Number of a message.
func (m *Message) Number() uint64 { return m.After.Messages }

func (p *pipeline) isFull() bool { return p != nil && p.window > 0 && p.inFlight >= p.window }

// awaitsBudget reports whether g is a held address whose next retry is not admitted yet. g may be nil.
func (g *group) awaitsBudget() bool {
	return g != nil && g.pipeline != nil && g.pipeline.pause > 0 && g.pipeline.lane == nil
}

func (p *pipeline) add(e *Entry) {
	if p != nil {
		p.inFlight++
		p.last = max(p.last, e.Number()) // the deliveries of an earlier leader are adopted in any order
	}
}

func (p *pipeline) remove() {
	if p == nil {
		return
	}
	if p.inFlight--; p.inFlight == 0 {
		p.last = 0
	}
}

// SetForwarding says whether the consumer of an exclusive cursor is a forwarding rule. A shared cursor ignores it.
func (c *Cursor) SetForwarding(on bool) { c.regroup(on && c.exclusive) }

// IsForwarding reports whether SetForwarding is in effect.
func (c *Cursor) IsForwarding() bool { return c.groups.byAddress }

// Unsettled returns the model.Stamp.Unsettled of the cursor's messages.
func (c *Cursor) Unsettled() uint64 { return uint64(len(c.table.out)) }

// chain makes e, which is about to be sent, the last message of its pipeline, and returns the number of the previous
// one.
func (t *groupTable) chain(e *Entry) (after uint64) {
	if !t.byAddress {
		return 0
	}
	if g := t.find(&e.Message); g != nil {
		after = g.pipeline.last
		g.pipeline.last = e.Number()
	}
	return after
}

// pace adjusts the pipeline of a Sent entry to its outcome.
func (t *groupTable) pace(e *Entry, o Outcome, now int64) {
	p := e.group.pipeline
	switch {
	case o.Result != Returned:
		if p.lane != nil {
			p.lane.succeeded(p, now)
		}
		p.pause = 0
		if p.window > 0 {
			p.window++
		}
	case p.inFlight > 1:
		// The messages behind it will be refused too.
		p.window = 1
	default:
		p.window = 1
		if p.pause == 0 {
			p.heldAt = now
		}
		crowdPause := min(int64(len(t.byHash))*pausePerAddress, maxCrowdPause)
		p.pause = min(max(2*p.pause, firstPause), max(usualPause, crowdPause, retryCost(e)))
		p.retryAt = now + p.pause
	}
	p.lane = nil
}
