package dispatch

// Unless the other cluster says that a held address (forwarding.go) may continue, the only way to find out is to send its
// oldest message again. These retries share a budget, so that they leave the uplink to the other addresses.
//
// An address whose pause has ended waits in listHeld until one of two lanes admits it. One lane takes the addresses in
// turn, so that none starves. The other takes the one that was held last, so that it does not wait behind thousands
// that have been refused for hours. After each retry a lane rests in proportion to the message's size.
//
// A retry that succeeds earns its lane two free ones. So once the cause is gone, the number of addresses that continue
// doubles with each round trip.

// Times are in milliseconds.
const (
	laneBytesPerMilli = 4
	retryOverhead     = 256     // about the bytes that frames, annotations and the refusal add to a message
	longestRest       = 600_000 // the bridge's maxHeldTimeout must exceed it
	shortRest         = 1000    // what even a newly held address may have to wait

	maxFreeRetries   = 256
	freeRetryTimeout = 2 * usualPause // outlasts the pauses of addresses that were refused together
)

// retryCost returns for how many milliseconds a retry of e uses up the rate of a lane.
func retryCost(e *Entry) int64 {
	return min(int64(e.Range().Totals().Bytes+retryOverhead)/laneBytesPerMilli, longestRest)
}

// retryBudget decides when the held addresses of a cursor are tried again.
type retryBudget struct{ inTurn, newest lane }

// next returns the entry of listHeld that is to be tried next, its lane, and the time from which that admits it. The
// entry is nil if the list is empty, and only then may b be nil.
func (b *retryBudget) next(ix *index, now int64) (_ *Entry, _ *lane, at int64) {
	first := ix.first(listHeld)
	if first == nil {
		return nil, nil, 0
	}
	newest, _ := ix.held.Max()
	firstAt := b.inTurn.admitsAt(first.group.pipeline, now)
	newestAt := b.newest.admitsAt(newest.group.pipeline, now)
	if firstAt < newestAt {
		return first, &b.inTurn, firstAt
	}
	return newest, &b.newest, newestAt
}

// RetryHeld lets a held address send one message at once, outside the budget. address is a Message.Address.
func (c *Cursor) RetryHeld(address uint64) {
	if g := c.groups.byHash[address]; g.awaitsBudget() {
		g.pipeline.retryAt = c.now
		g.pipeline.lane = &c.groups.budget.inTurn
		c.refresh(g)
	}
}

// A lane is one half of a retryBudget.
type lane struct {
	paidAt, cost int64 // the time and the retryCost of the last retry that was not free

	free       int   // the retries that need not wait
	freeUntil  int64 // when they expire
	freeMaxAge int64 // an address that has been held for longer cannot use them
}

func (l *lane) isFreeFor(p *pipeline, now int64) bool {
	return l.free > 0 && now < l.freeUntil && now-p.heldAt <= l.freeMaxAge
}

func (l *lane) admitsAt(p *pipeline, now int64) int64 {
	if l.isFreeFor(p, now) {
		return now
	}
	// An address waits no longer than it had been held. Otherwise one large message would turn a short refusal, as in a
	// failover, into minutes.
	return l.paidAt + min(l.cost, max(l.paidAt-p.heldAt, shortRest))
}

// admit lets the address of e send one message.
func (l *lane) admit(e *Entry, now int64) {
	p := e.group.pipeline
	p.lane = l
	if l.isFreeFor(p, now) {
		l.free--
		return
	}
	l.paidAt = now
	l.cost = retryCost(e)
}

// succeeded records that the other cluster has taken a retry that l has admitted.
func (l *lane) succeeded(p *pipeline, now int64) {
	if now >= l.freeUntil {
		l.free = 0
		l.freeMaxAge = 0
	}
	l.free = min(l.free+2, maxFreeRetries)
	l.freeUntil = now + freeRetryTimeout
	// Addresses that have been held for much longer have another cause. One that is often refused briefly must not keep
	// paying for them.
	l.freeMaxAge = max(l.freeMaxAge, 2*(now-p.heldAt)+freeRetryTimeout)
}
