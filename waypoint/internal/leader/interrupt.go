package leader

import "github.com/posthouse/posthouse/waypoint/shard"

// A router reports an outcome for each unsettled delivery when a link ends, and that raises the delivery-count of
// exactly those messages. A router that dies reports nothing. The leader then commits a shard.Interrupt, in the command
// that removes the router from the cursor's holders, and dispatches nothing from the cursor until the command is
// applied. So a message that may have been seen never comes again with the same delivery-count, whichever node leads
// next (G4). An interruption is not a failure and does not count toward max-deliveries.
//
// A leader change alone interrupts nothing: a router that survives names the deliveries that it holds.

// takeInterrupts adds to the command the interruptions of the holders that it removes. It runs after takeOutcomes,
// because a delivery whose outcome is in the command is not interrupted.
func (r *reign) takeInterrupts(t *turn) {
	for _, k := range t.attaches {
		c := r.cursors[k.sub]
		if c.fenced || c.holder == (shard.Holder{}) {
			continue
		}
		through := c.maybeHeld(func(it *item) bool { return it.stage == sent || it.stage == settling })
		t.interrupt(c, through) // also with nothing to interrupt: the old link must get no more
	}
	for _, c := range r.interrupted {
		t.interrupt(c, c.interrupted)
		c.interrupted = 0
	}
	clear(r.interrupted)
	r.interrupted = r.interrupted[:0]
}

// interruptHolder schedules the interruption of a shared cursor's lost router.
func (r *reign) interruptHolder(c *cursor, h *holder) {
	through := c.maybeHeld(func(it *item) bool {
		m := c.shared.members[it.by]
		return it.stage == sent && m != nil && m.holder == h
	})
	if c.interrupted == 0 && through > 0 {
		r.interrupted = append(r.interrupted, c)
	}
	c.interrupted = max(c.interrupted, through)
}

// maybeHeld returns the highest position that a lost router may have held, or 0. held selects the router's items.
func (c *cursor) maybeHeld(held func(*item) bool) (through uint64) {
	if !c.resumed {
		through = c.seen // only an earlier leader knew what the router held
	}
	c.flight.each(func(it *item) {
		if held(it) {
			through = max(through, it.seq)
		}
	})
	return through
}

// interrupt stops dispatch from c until the command is applied, and adds an interruption unless through is 0.
func (t *turn) interrupt(c *cursor, through uint64) {
	c.fenced = true
	t.fenced = append(t.fenced, c)
	if through > 0 {
		t.cmd.Interrupt = append(t.cmd.Interrupt, &shard.Interrupt{Sub: c.sub, Through: through})
	}
}

func (r *reign) interruptsApplied(t *turn) {
	for _, c := range t.fenced {
		c.fenced = false
		r.wake(c)
	}
}
