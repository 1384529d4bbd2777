package endpoint

import (
	"time"

	"github.com/posthouse/posthouse/router/common/account"
)

// creditMeter passes the credit that the Handler grants on to the peer no faster than a rate that many links share.
//
// Credit cannot be revoked, and the engine cannot tell which link has messages to send. Dividing the rate among the links
// would waste it on idle ones. Instead:
//
//   - A new link gets one credit as soon as the rate has no debt, and pays for it on use. So an idle link costs nothing,
//     and attaching again gains nothing.
//   - A link that has used half of its last portion reserves the next, and gets it when its turn comes.
//   - Portions grow while turns come quickly, and shrink otherwise.
//
// It is guarded by Conn.mu.
type creditMeter struct {
	rate      *account.Rate // nil if the link is not metered
	deferred  uint32        // granted by the Handler, and not yet passed on
	batchSize uint32        // size of the last reservation; 0 before the first
	unpaid    bool          // the first credit has not been used

	timer *time.Timer // not nil while a portion waits for its turn
	due   time.Time
	limit uint64 // of the rate, when due was computed
}

// turnsPerSecond is about how often a busy link gets credit.
const turnsPerSecond = 4

// LimitRate makes each delivery cost one token of rate, whose limit may change at any time. Call it before Accept.
func (r *Receiver) LimitRate(rate *account.Rate) {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.meter.rate = rate
}

// grantLocked adds n to the credit, except for what is withheld or must wait for the rate.
func (r *Receiver) grantLocked(n uint32) {
	r.meter.deferred += r.deductWithheldLocked(n)
	r.meterLocked()
}

// meterLocked passes on as much deferred credit as the rate allows.
func (r *Receiver) meterLocked() {
	m := &r.meter
	if m.deferred == 0 || m.timer != nil {
		return
	}
	m.limit = m.rate.Limit()
	if m.limit == 0 {
		r.limit += m.deferred
		m.deferred = 0
		return
	}
	if serialDistance(r.count, r.limit) > m.batchSize/2 || !r.usableLocked() {
		return
	}
	m.due = time.Now().Add(m.reserve())
	r.awaitTurnLocked()
}

// reserve chooses the next portion, and returns the time until its turn.
func (m *creditMeter) reserve() time.Duration {
	debt := m.rate.Reserve(0)
	switch {
	case m.batchSize == 0:
		m.batchSize = 1
		m.unpaid = true
		return debt
	case debt > time.Second/turnsPerSecond:
		m.batchSize /= 2
	default:
		m.batchSize = uint32(min(2*uint64(m.batchSize), m.limit/turnsPerSecond))
	}
	m.batchSize = min(max(m.batchSize, 1), m.deferred)
	return m.rate.Reserve(uint64(m.batchSize))
}

// awaitTurnLocked passes on the reserved portion when it is due, or within a second of a change of the limit.
func (r *Receiver) awaitTurnLocked() {
	m := &r.meter
	wait := time.Until(m.due)
	if wait <= 0 || m.rate.Limit() != m.limit {
		m.deferred -= m.batchSize
		r.limit += m.batchSize
		r.announceCreditLocked(true)
		return
	}
	m.timer = time.AfterFunc(min(wait, time.Second), func() {
		c := r.Conn()
		c.mu.Lock()
		defer c.mu.Unlock()
		m.timer = nil
		if r.usableLocked() {
			r.awaitTurnLocked()
			c.signalWriterLocked(nil)
		}
	})
}

// creditUsedLocked is called when the peer has used credit.
func (r *Receiver) creditUsedLocked() {
	if r.meter.unpaid {
		r.meter.unpaid = false
		r.meter.rate.Reserve(1)
	}
	r.meterLocked()
}

// stopMeterLocked is called when the link ends. It refunds what the link has paid for and not used, or a client that opens
// a link for each message would get a third of its rate.
func (r *Receiver) stopMeterLocked() {
	m := &r.meter
	var unused uint32
	if !m.unpaid {
		// Credit beyond the last portion may be from a time without a limit.
		unused = min(serialDistance(r.count, r.limit), m.batchSize)
		if m.timer != nil {
			unused = m.batchSize // it still waits for its turn
		}
	}
	if m.timer != nil {
		m.timer.Stop()
		m.timer = nil
	}
	m.batchSize = 0
	m.rate.Refund(uint64(unused))
}
