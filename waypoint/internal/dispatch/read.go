package dispatch

import "slices"

// An Entry does not hold its message's payload. So before a waiting message is sent, the payload has to be read again, unless the
// caller has cached it. A cursor runs one such read at a time, and consumers take turns. Each read includes the messages that the
// consumer will probably want next, up to the limits below: for example, 256 messages of 1 KiB, or 1,024 messages of 100 bytes.
const (
	maxReadMessages = 1024
	maxReadBytes    = 256 << 10 // the first message may exceed this limit
)

// readQueue holds the consumers that wait for a payload. Only readQueue writes Consumer.awaitedPayloadSeq.
//
// A consumer that has not left is in the queue if and only if awaitedPayloadSeq is not 0. The consumer gets no message meanwhile,
// and so cannot be queued twice.
type readQueue struct {
	waiting []*Consumer // in the order of asking
	current *Consumer   // the consumer whose turn it is, and whose read is running; or nil
}

// add makes x wait for the payload of the message at seq.
func (q *readQueue) add(x *Consumer, seq uint64, consumers *consumerSet) {
	x.awaitedPayloadSeq = seq
	q.waiting = append(q.waiting, x)
	consumers.update(x)
}

// beginTurn makes the consumer that has waited longest the current consumer, and returns it. The result is nil if the queue is
// empty, or if endTurn has not been called for the previous consumer.
func (q *readQueue) beginTurn() *Consumer {
	if q.current != nil || len(q.waiting) == 0 {
		return nil
	}
	q.current = q.waiting[0]
	q.waiting = q.waiting[1:]
	return q.current
}

// endTurn lets the current consumer, if any, take messages again.
func (q *readQueue) endTurn(consumers *consumerSet) {
	if x := q.current; x != nil {
		q.current = nil
		x.awaitedPayloadSeq = 0
		consumers.update(x)
	}
}

// remove forgets a consumer that has left. If a read is running for x, q.current is left set until ReadDone, so that no second
// read starts meanwhile.
func (q *readQueue) remove(x *Consumer) { q.waiting = without(q.waiting, x) }

// nextRead returns the ReadWaiting action for the consumer that has waited longest, if no read is running.
func (c *Cursor) nextRead() (Action, bool) {
	for x := c.reads.beginTurn(); x != nil; x = c.reads.beginTurn() {
		e := c.table.find(x.awaitedPayloadSeq)
		if e != nil && e.list.isAvailable() && !c.backlog.IsLoaded(e.Seq) {
			return Action{Kind: ReadWaiting, Seq: e.Seq, Seqs: c.planRead(x, e)}, true
		}
		// No read is needed, because an earlier read has loaded the payload, or the message is no longer waiting to be sent.
		c.reads.endTurn(&c.consumers)
	}
	return Action{}, false
}

// ReadDone records that the read for a ReadWaiting action has ended. If the read failed or was not started, the cursor requests
// the read again.
func (c *Cursor) ReadDone() { c.reads.endTurn(&c.consumers) }

// readPlan collects the messages of one read.
type readPlan struct {
	backlog Backlog
	seqs    []uint64
	bytes   uint64
}

// add adds a message to the plan unless the payload is in memory. It returns false if the plan is full.
func (p *readPlan) add(e *Entry) bool {
	if p.backlog.IsLoaded(e.Seq) {
		return true
	}
	size := e.Range().Totals().Bytes
	if len(p.seqs) > 0 && (len(p.seqs) == maxReadMessages || p.bytes+size > maxReadBytes) {
		return false
	}
	p.seqs = append(p.seqs, e.Seq)
	p.bytes += size
	return true
}

// planRead returns the sorted seqs to read for x: the message that x is waiting for, and those that x may take next.
func (c *Cursor) planRead(x *Consumer, first *Entry) []uint64 {
	plan := readPlan{backlog: c.backlog}
	plan.add(first)
	heads := []*Entry{first}
	// The plan's limits do not bound this loop, because entries that x must skip add nothing to the plan, and most entries may be
	// for other consumers. So also limit the number of entries visited.
	visits := 4 * maxReadMessages
	c.index.ascend(first.list, first.key(), func(e *Entry) bool {
		visits--
		if c.mayTake(x, e, false) == verdictSkip {
			return visits > 0
		}
		heads = append(heads, e)
		return plan.add(e) && visits > 0
	})
	// heads now holds the available entries that x may take next, and each grouped one is the first waiting message of its group.
	// Include the group's later messages too, because they become available one at a time, and each would otherwise need a
	// separate read. The groups share the plan equally: with 8 heads, each group adds at most 128 of the 1,024 messages.
	perGroup := maxReadMessages / len(heads)
	for _, head := range heads {
		if head.group == nil {
			continue
		}
		left := perGroup
		c.index.ascend(listBehind, key{rank: head.group.rank()}, func(e *Entry) bool {
			left--
			return left >= 0 && e.group == head.group && plan.add(e)
		})
	}
	slices.Sort(plan.seqs)
	return plan.seqs
}
