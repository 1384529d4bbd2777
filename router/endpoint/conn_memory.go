package endpoint

import "github.com/posthouse/posthouse/router/amqp"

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

// chargeAttachLocked charges n bytes of the peer's open, begin and attach frames. A negative n releases them.
func (c *Conn) chargeAttachLocked(n int64) {
	c.attachBytes += n
	c.attachBytesDelta += n
	if c.attachBytesDelta >= attachChargeStep || c.attachBytesDelta <= -attachChargeStep {
		c.flushAttachChargeLocked()
	}
}

// attachChargeStep is like recordChargeStep, for open, begin and attach frames.
const attachChargeStep = 4 << 10

func (c *Conn) flushAttachChargeLocked() {
	c.cfg.Budget.chargeAttach(c.attachBytesDelta)
	c.attachBytesDelta = 0
}

// checkAttachLimitLocked returns the error for the peer if n more bytes of open, begin and attach frames would exceed a
// limit.
func (c *Conn) checkAttachLimitLocked(n int64) *amqp.Error {
	switch {
	case c.attachBytes+n > c.cfg.MaxAttachBytes:
		return amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
			"open, begin and attach frames of the connection would exceed %d bytes", c.cfg.MaxAttachBytes)
	case !c.cfg.Internal && !c.cfg.Budget.attachFits(n+c.attachBytesDelta):
		return amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "the links of all connections use too much memory; try again later")
	}
	return nil
}

func (c *Conn) flushRecordChargeLocked() {
	if n := int64(c.recordBytesDelta); n > 0 {
		c.cfg.Budget.Charge(n)
	} else {
		c.cfg.Budget.Release(-n)
	}
	c.recordBytesDelta = 0
}
