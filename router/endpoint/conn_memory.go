package endpoint

// recordSize is the number of bytes charged to the Budget per delivery record, including its table slot and the
// Handler's state. A peer may never settle, and for small messages the record outweighs the payload.
const recordSize = 256

// recordChargeStep is how many bytes of records a connection accumulates before it updates the Budget, which avoids
// contention on every message. It bounds the Budget's error per connection.
const recordChargeStep = 16 << 10

// chargeRecordsLocked charges n delivery records. A negative n releases them.
func (c *Conn) chargeRecordsLocked(n int) {
	c.recordBytesDelta += n * recordSize
	if c.recordBytesDelta >= recordChargeStep || c.recordBytesDelta <= -recordChargeStep {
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
	if n := int64(c.recordBytesDelta); n > 0 {
		c.cfg.Budget.Charge(n)
	} else {
		c.cfg.Budget.Release(-n)
	}
	c.recordBytesDelta = 0
}
