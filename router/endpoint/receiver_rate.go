package endpoint

import (
	"time"

	"github.com/posthouse/posthouse/router/common/account"
)

// creditMeter enforces a rate limit that many links share, by delaying the credit that the Handler grants to one link. The limit
// is a token bucket (account.Rate), and each delivery costs one token. Tokens can be reserved before they are earned. The rate's
// debt is the time until all reserved tokens are earned.
//
// Credit cannot be revoked, and the engine cannot tell which links have messages to send. Dividing the rate equally would waste
// most of the rate on idle links. Instead, each link reserves tokens for a batch of credit at a time:
//
//   - A new link gets one credit as soon as the rate has no debt, and pays the token only when the peer uses that credit. So an
//     idle link costs nothing, and a client gains nothing by attaching again.
//   - When the peer has used half of the last batch, the link reserves the next batch. The peer gets the credit when the
//     reservation is due.
//   - The batch size halves if the rate's debt exceeds 250 ms. Otherwise the size doubles, up to 250 ms worth of tokens.
//
// For example, with a limit of 100 messages per second, a single busy link gets batches of 1, 2, 4, 8, 16 and then 25 credits.
//
// A creditMeter is guarded by Conn.mu.
type creditMeter struct {
	rate      *account.Rate // nil if the link is not metered
	deferred  uint32        // credit that the Handler has granted and that the rate limit still delays
	batchSize uint32        // credit in the last reserved batch; 0 before the first reservation
	unpaid    bool          // the peer has not used the link's first credit, whose token is taken only on use

	timer *time.Timer // not nil while a reserved batch is not yet due
	due   time.Time
	limit uint64 // the rate's limit when due was computed
}

// batchesPerSecond is roughly how many batches of credit a busy link gets per second.
const batchesPerSecond = 4

// LimitRate makes each delivery cost one token of rate, whose limit may change at any time. Call LimitRate before Accept.
func (r *Receiver) LimitRate(rate *account.Rate) {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.meter.rate = rate
}

// grantLocked adds n to the credit. It first deducts any credit that Receiver.Withhold has asked to hold back, and the rate limit
// may delay the remainder.
func (r *Receiver) grantLocked(n uint32) {
	r.meter.deferred += r.deductWithheldLocked(n)
	r.meterLocked()
}

// meterLocked moves as much deferred credit to the link as the rate allows.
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
	r.awaitBatchLocked()
}

// reserve chooses the size of the next batch, reserves the tokens, and returns the time until the batch is due.
func (m *creditMeter) reserve() time.Duration {
	debt := m.rate.Reserve(0)
	switch {
	case m.batchSize == 0:
		m.batchSize = 1
		m.unpaid = true
		return debt
	case debt > time.Second/batchesPerSecond:
		m.batchSize /= 2
	default:
		m.batchSize = uint32(min(2*uint64(m.batchSize), m.limit/batchesPerSecond))
	}
	m.batchSize = min(max(m.batchSize, 1), m.deferred)
	return m.rate.Reserve(uint64(m.batchSize))
}

// awaitBatchLocked gives the peer the reserved batch when the batch is due. A change of the rate's limit makes the due time
// obsolete, so the timer checks the limit every second, and gives out the batch early after a change.
func (r *Receiver) awaitBatchLocked() {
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
			r.awaitBatchLocked()
			c.signalWriterLocked(nil)
		}
	})
}

// creditUsedLocked is called when the peer has used credit. It pays for the link's first credit, and may reserve the next batch.
func (r *Receiver) creditUsedLocked() {
	if r.meter.unpaid {
		r.meter.unpaid = false
		r.meter.rate.Reserve(1)
	}
	r.meterLocked()
}

// stopMeterLocked is called when the link ends, and refunds the tokens of unused credit. Without the refund, a client that opens
// a link for each message would get only a third of its rate: each link would pay for the message, and for an unused batch of 2.
func (r *Receiver) stopMeterLocked() {
	m := &r.meter
	var unused uint32
	if !m.unpaid {
		// Refund at most the last batch, because any further credit may have been granted while there was no limit.
		unused = min(serialDistance(r.count, r.limit), m.batchSize)
		if m.timer != nil {
			unused = m.batchSize // the peer has not got any of the batch yet
		}
	}
	if m.timer != nil {
		m.timer.Stop()
		m.timer = nil
	}
	m.batchSize = 0
	m.rate.Refund(uint64(unused))
}
