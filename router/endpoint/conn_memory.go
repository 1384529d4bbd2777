package endpoint

import "github.com/posthouse/posthouse/router/common/account"

// deliveryRecords accounts for the records of a connection's deliveries, and recycles them. It is guarded by Conn.mu.
type deliveryRecords struct {
	outInUse     int // outDelivery records
	bytesDelta   int // change in their memory not yet applied to the Budget
	count        int // charged records, including those in bytesDelta
	freeIn       freeList[inDelivery]
	freeOut      freeList[outDelivery]
	freePrefixes freeList[Message]
}

// setBufferAccountLocked sets the account that pays for the free lists.
func (r *deliveryRecords) setBufferAccountLocked(bufferAccount *account.Account) {
	r.freeIn.bufferAccount = bufferAccount
	r.freeOut.bufferAccount = bufferAccount
	r.freePrefixes.bufferAccount = bufferAccount
}

// trimLocked calls freeList.trim on each free list.
func (r *deliveryRecords) trimLocked(all bool) {
	r.freeIn.trim(all)
	r.freeOut.trim(all)
	r.freePrefixes.trim(all)
}

// closeLocked releases the free lists of a connection that has ended.
func (r *deliveryRecords) closeLocked() {
	r.freeIn.close()
	r.freeOut.close()
	r.freePrefixes.close()
}

// recordSize is the number of bytes charged to the Budget per delivery record, including its table slot and the
// Handler's state. A peer may never settle, and for small messages the record outweighs the payload.
const recordSize = 256

// recordChargeStep is how many bytes of records a connection accumulates before it updates the Budget, which avoids
// contention on every message. It bounds the Budget's error per connection.
const recordChargeStep = 16 << 10

// chargeRecordsLocked charges n delivery records. A negative n releases them.
func (c *Conn) chargeRecordsLocked(n int) {
	c.records.bytesDelta += n * recordSize
	c.records.count += n
	isFullStep := c.records.bytesDelta >= recordChargeStep || c.records.bytesDelta <= -recordChargeStep
	// Otherwise each idle connection could stay charged with part of a step.
	wasLast := c.records.count == 0 && c.records.bytesDelta != 0
	if isFullStep || wasLast {
		c.flushRecordChargeLocked()
	}
}

// chargeDispositionsLocked charges the dispositions that pile up while the peer does not read. Each may hold an error.
func (s *Session) chargeDispositionsLocked() {
	const (
		uncharged   = 2
		recordsEach = 4
	)
	records := max(len(s.inDispositions.list)-s.inDispositions.head-uncharged, 0) * recordsEach
	s.conn.chargeRecordsLocked(records - s.dispositionRecords)
	s.dispositionRecords = records
}

func (c *Conn) flushRecordChargeLocked() {
	if n := int64(c.records.bytesDelta); n > 0 {
		c.cfg.Budget.Charge(n)
	} else {
		c.cfg.Budget.Release(-n)
	}
	c.records.bytesDelta = 0
}
