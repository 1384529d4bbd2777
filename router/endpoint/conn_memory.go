package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// What is known of a delivery until it is settled takes memory too, and a peer may never settle; of small messages it is more than their
// payload. So it counts in the Budget: recordSize for each record, with its place in the table and what the handler keeps by it.
const recordSize = 256

// recordStep is from how many bytes on a connection tells the Budget, which all connections share and each message would touch. So what it
// counts is wrong by less than that for each connection.
const recordStep = 16 << 10

// countRecordLocked counts one more record, or one less.
func (c *Conn) countRecordLocked(n int) { c.countLocked(n * recordSize) }

// countLocked counts n more bytes of what is known of deliveries, or less.
func (c *Conn) countLocked(n int) {
	c.uncounted += n
	if c.uncounted >= recordStep || c.uncounted <= -recordStep {
		c.tellRecordsLocked()
	}
}

// keepLocked counts n more bytes of the peer's open, begins and attaches, or less.
func (c *Conn) keepLocked(n int64) {
	c.attachBytes += n
	c.unkept += n
	if c.unkept >= keptStep || c.unkept <= -keptStep {
		c.tellKeptLocked()
	}
}

// keptStep is as recordStep, for what comes and goes more rarely.
const keptStep = 4 << 10

func (c *Conn) tellKeptLocked() {
	c.cfg.Budget.keep(c.unkept)
	c.unkept = 0
}

// mayKeepLocked says what is in the way of keeping n more bytes; nil: nothing.
func (c *Conn) mayKeepLocked(n int64) *amqp.Error {
	switch {
	case c.attachBytes+n > c.cfg.MaxAttachBytes:
		return amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "open, sessions and links of the connection would take more than %d bytes", c.cfg.MaxAttachBytes)
	case !c.cfg.Internal && !c.cfg.Budget.mayKeep(n+c.unkept):
		return amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "the links of all connections take too much memory; try again later")
	}
	return nil
}

func (c *Conn) tellRecordsLocked() {
	if n := int64(c.uncounted); n > 0 {
		c.cfg.Budget.Charge(n)
	} else {
		c.cfg.Budget.Release(-n)
	}
	c.uncounted = 0
}
