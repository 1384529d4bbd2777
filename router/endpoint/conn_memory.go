package endpoint

import "github.com/posthouse/posthouse/router/common/account"

// deliveryRecords charges a connection's delivery records to the Budget, and keeps freed records for reuse. A record (inDelivery
// or outDelivery) is the state of one queued or unsettled delivery. The struct is guarded by Conn.mu.
type deliveryRecords struct {
	outInUse     int // number of outDelivery records in use
	bytesDelta   int // change in the records' memory that is not yet applied to the Budget
	count        int // number of records, including those not yet applied to the Budget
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

// trimLocked trims each free list; see freeList.trim.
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

// recordSize is the number of bytes charged to the Budget per delivery record, including the table slot and the Handler's state.
// Records are charged because a peer may never settle, and for small messages the record is larger than the payload.
const recordSize = 256

// recordChargeStep is how many bytes of records a connection accumulates before updating the Budget, which avoids contention on
// every message. The Budget is therefore off by less than this amount per connection.
const recordChargeStep = 16 << 10

// chargeRecordsLocked charges n delivery records. A negative n releases them.
func (c *Conn) chargeRecordsLocked(n int) {
	c.records.bytesDelta += n * recordSize
	c.records.count += n
	isFullStep := c.records.bytesDelta >= recordChargeStep || c.records.bytesDelta <= -recordChargeStep
	// Also update the Budget when the last record is released. Otherwise each idle connection could stay charged with up to
	// recordChargeStep bytes.
	wasLast := c.records.count == 0 && c.records.bytesDelta != 0
	if isFullStep || wasLast {
		c.flushRecordChargeLocked()
	}
}

// chargeDispositionsLocked charges the unwritten dispositions that accumulate while the peer does not read. The dispositions are
// kept as ranges of delivery-ids. Each range beyond the first two counts as four records, because the range's delivery state may
// hold an error.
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
