package shard

// cut is a place behind which a cursor holds nothing of its topic: what comes there counts as given up for the cause, and pins nothing. It costs no
// publish anything, however many cursors are cut off. When the cursor goes on all of it is one range.
type cut struct {
	at    Position
	cause Cause // 0: the cursor holds all
	time  int64
}

// end is up to where the cursor holds what its topic has.
func (c *cursor) end() Position {
	if c.cut.cause != 0 {
		return c.cut.at
	}
	return c.topic.head
}

// missed is what has come behind the cut.
func (c *cursor) missed() Totals { return c.topic.head.Totals.Sub(c.end().Totals) }

// needsNothing says that no message is kept for the cursor's sake, wherever its floor is.
func (c *cursor) needsNothing() bool { return c.cut.cause != 0 && c.backlog() == (Totals{}) }

// clip takes from r what lies behind the cut; false if nothing is left.
func (c *cursor) clip(r *Range) bool {
	end := c.cut.at
	switch {
	case c.cut.cause == 0:
		return true
	case r.From > end.Seq:
		return false
	}
	if r.Through > end.Seq || r.At == end.Totals {
		r.Through, r.At = end.Seq, end.Totals
	}
	return r.At != r.Before
}

// behindCut is the part of r that lies there, with no message in it if there is none.
func (c *cursor) behindCut(r Range) Range {
	if c.cut.cause == 0 || r.Through <= c.cut.at.Seq {
		return Range{}
	}
	if r.From <= c.cut.at.Seq {
		r.From, r.Before = c.cut.at.Seq+1, c.cut.at.Totals
	}
	return r
}

// cutOff has a cursor hold nothing behind a place at or behind all that it has settled.
func (t *turn) cutOff(item int, x *Cut) {
	c := t.m.cursors[x.Sub]
	if c == nil || c.cut.cause != 0 {
		return
	}
	head, last := c.topic.head, c.floor
	if n := len(c.ranges); n > 0 {
		last = c.ranges[n-1].end()
	}
	// Where no message lies between, places are the same one.
	switch x.At.Totals {
	case last.Totals:
		x.At.Seq = last.Seq
	case head.Totals:
		x.At.Seq = head.Seq
	}
	if x.Cause == 0 || !head.behind(x.At) || !x.At.behind(last) || !t.foreseen(c.topic, x.At.Seq, x.At.Totals) {
		t.fault("Cut", item, x.Sub, "a cursor can't be cut off there")
		return
	}
	c.cut = cut{at: x.At, cause: x.Cause, time: t.m.time}
	c.lost(t.m.time)
	t.touch(c, dirtyLoss)
	t.forgetFailed(c)
	c.topic.rank(c)
	t.m.frontMoved(c)
}

// resume has a cursor hold what comes from here on.
func (t *turn) resume(item int, sub uint64) {
	c := t.m.cursors[sub]
	if c == nil || c.cut.cause == 0 {
		return
	}
	x := c.behindCut(Range{From: c.cut.at.Seq + 1, Through: c.topic.head.Seq, Before: c.cut.at.Totals, At: c.topic.head.Totals})
	cause, since := c.cut.cause, t.m.time
	if !c.needsNothing() {
		since = t.m.since(c)
	}
	c.cut = cut{}
	t.touch(c, dirtyLoss)
	t.settle("Resume", item, sub, []Range{x}, cause)
	t.m.rankAge(c, since)
}

// lost notes when a limit first cost the cursor something.
func (c *cursor) lost(time int64) {
	if c.lostSince == 0 {
		c.lostSince = max(time, 1)
		c.dirty |= dirtyLoss
	}
}

func (t *turn) writeLoss(c *cursor) {
	record := LossRecord{Since: c.lostSince, Cause: c.cut.cause, CutSeq: c.cut.at.Seq, Cut: c.cut.at.Totals, CutTime: c.cut.time}
	t.value = record.Append(t.value[:0])
	t.set(t.value, KeyLoss, c.sub)
}

func (r *restorer) loss(sub, _ uint64, value []byte) error {
	c := r.m.cursors[sub]
	if c == nil {
		return errOrphan
	}
	var record LossRecord
	if err := record.Decode(value); err != nil {
		return err
	}
	c.lostSince = record.Since
	if record.Cause != 0 {
		c.cut = cut{at: Position{Seq: record.CutSeq, Totals: record.Cut}, cause: record.Cause, time: record.CutTime}
	}
	return nil
}

// CutOff lists the subscriptions that hold nothing of what comes, by id. It looks at all cursors.
func (m *Machine) CutOff() (subs []uint64) {
	for _, c := range m.Cursors() {
		if c.Cut != 0 {
			subs = append(subs, c.Sub)
		}
	}
	return subs
}
