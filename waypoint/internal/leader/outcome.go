package leader

import (
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// outcome takes how deliveries ended.
func (r *reign) outcome(s *session, m *rpc.Outcome) {
	k := s.links[linkKey{m.Sub, m.Gen}]
	if k == nil {
		k = r.silentLink(s, m.Sub, m.Gen)
	}
	switch k.state {
	case asked, loading:
		k.queue = append(k.queue, m)
	case attached, leaving:
		r.settle(k, m)
	}
}

// ignore answers outcomes that change nothing.
func (r *reign) ignore(s *session, m *rpc.Outcome) {
	out := rpc.OutcomeAck{Sub: m.Sub, Gen: m.Gen, Items: make([]rpc.DeliveryID, 0, len(m.Items))}
	for i := range m.Items {
		out.Items = append(out.Items, rpc.DeliveryID{Seq: m.Items[i].Seq, Attempts: m.Items[i].Attempts})
	}
	s.say(&out)
}

// ignoreSettling does so for those that wait for a turn.
func (r *reign) ignoreSettling(c *cursor) {
	out := rpc.OutcomeAck{Sub: c.sub, Gen: c.link.gen}
	c.flight.each(func(it *item) {
		if it.stage == settling {
			out.Items = append(out.Items, rpc.DeliveryID{Seq: it.seq, Attempts: it.count})
		}
	})
	if len(out.Items) > 0 {
		c.link.s.sayCommitted(&out)
	}
}

// settle takes outcomes of the link that the cursor has. Those that change no state are answered at once: a leader that
// does not know of a release sends the message again, as this one does.
func (r *reign) settle(k *link, m *rpc.Outcome) {
	c := k.c
	now := rpc.OutcomeAck{Sub: k.sub, Gen: k.gen}
	for i := range m.Items {
		o := &m.Items[i]
		r.l.metrics.outcome(o)
		it := c.flight.find(o.Seq)
		if it != nil && k.member != nil && it.by != k.member.number {
			it = nil // it is another link's by now
		}
		if it != nil && it.count == o.Attempts && (it.stage == settling || it.stage == proposed) {
			continue // told again, in a new session: the answer is on its way
		}
		if it == nil || it.stage != sent || it.count != o.Attempts {
			// Given up meanwhile, or of an attempt that is passed.
			now.Items = append(now.Items, rpc.DeliveryID{Seq: o.Seq, Attempts: o.Attempts})
			continue
		}
		it.told = max(it.told, o.GapVersion)
		it.counted = o.Flags&(rpc.FlagFailed|rpc.FlagUncounted) == rpc.FlagFailed
		switch {
		case o.State == rpc.Accepted:
			r.settles(c, it, confirm)
		case o.State == rpc.Rejected:
			if r.l.cfg.Mover.DeadLetters(c.topic.view.Address, model.CauseRejected) != "" {
				r.note(c, o)
			}
			r.settles(c, it, reject)
		case r.exhausted(c, it.seq, 0):
			r.settles(c, it, exhaust)
		case o.Flags&rpc.FlagOversized != 0:
			r.returnOversized(c, it, o)
			now.Items = append(now.Items, rpc.DeliveryID{Seq: o.Seq, Attempts: o.Attempts})
		case r.note(c, o) || o.State == rpc.Modified && o.Flags&rpc.FlagFailed != 0:
			r.settles(c, it, modified(o.Flags))
		default: // released, or modified without a failure and annotations: back in its place, the count unchanged
			r.back(c, it, o.State == rpc.Modified && o.Flags&rpc.FlagUndeliverable != 0)
			now.Items = append(now.Items, rpc.DeliveryID{Seq: o.Seq, Attempts: o.Attempts})
		}
	}
	if len(now.Items) > 0 {
		k.s.say(&now)
	}
	r.wake(c)
}

// modified is the verdict of an outcome that changes something.
func modified(flags uint8) verdict {
	switch flags & (rpc.FlagFailed | rpc.FlagUndeliverable) {
	case rpc.FlagFailed:
		return fail
	case rpc.FlagFailed | rpc.FlagUndeliverable:
		return failPark
	case rpc.FlagUndeliverable:
		return annotatePark
	}
	return annotate
}

// settles has an outcome wait for the next turn.
func (r *reign) settles(c *cursor, it *item, v verdict) {
	it.verdict = v
	if v.again() {
		c.failed++
	}
	if c.shared != nil {
		c.shared.outcome(it)
	}
	c.flight.move(it, settling)
	if !c.settling {
		c.settling = true
		r.settling = append(r.settling, c)
	}
}

// back puts a message back: it goes out again before anything new, or waits for another link.
func (r *reign) back(c *cursor, it *item, park bool) {
	it.again = true
	it.count = max(it.count, r.m.Attempts(c.sub, it.seq)) // more, if the outcome was of an earlier attempt
	r.unheard(c, it)
	if it.life != (shard.Expiry{}) {
		r.m.Expiries.FrontMoved(c.sub)
	}
	if c.shared != nil {
		park = c.shared.returned(it, park)
	}
	if park {
		c.flight.move(it, parked)
		return
	}
	c.flight.move(it, waiting)
}

// unheard has the gap told again that went with a message which was not confirmed.
func (r *reign) unheard(c *cursor, it *item) {
	if it.told != 0 && it.told == c.told {
		c.told = 0
	}
	it.told = 0
}

// takeOutcomes adds outcomes to the command, as ranges where they touch.
func (r *reign) takeOutcomes(t *turn) {
	n := 0
	for n < len(r.settling) && t.bytes < r.l.cfg.CommandBytes/2 {
		c := r.settling[n]
		if r.cursors[c.sub] == c && c.flight.in(settling) > 0 {
			r.takeOutcomesOf(t, c)
			if c.flight.in(settling) > 0 {
				break // it goes on in the next turn
			}
		}
		n++
		c.settling = false
		r.dropNotes(c)
	}
	left := copy(r.settling, r.settling[n:])
	clear(r.settling[left:])
	r.settling = r.settling[:left]
}

func (r *reign) takeOutcomesOf(t *turn, c *cursor) {
	var confirmed, rejected, exhausted []shard.Range
	heard := uint64(0)
	p := t.plan(c.sub)
	c.flight.each(func(it *item) {
		if it.stage != settling || c.notes[it.seq] != nil && t.bytes >= r.l.cfg.CommandBytes/2 {
			return // notes may be long
		}
		c.flight.move(it, proposed)
		r.countFailure(c, it)
		switch it.verdict {
		case confirm:
			confirmed = appendRange(confirmed, it.rng())
			heard = max(heard, it.told)
			p.settled = p.settled.Add(it.rng().Totals())
		case reject, exhaust:
			if it.moves = r.l.cfg.Mover.DeadLetters(c.topic.view.Address, it.verdict.cause()) != ""; it.moves {
				r.condemn(t, c, it)
				r.takeNotes(t, c, it.seq) // they may say why
				break
			}
			p.settled = p.settled.Add(it.rng().Totals())
			if it.verdict == reject {
				rejected = appendRange(rejected, it.rng())
			} else {
				exhausted = appendRange(exhausted, it.rng())
			}
		default:
			if it.verdict.fails() {
				failures := r.m.Failures(c.sub, it.seq)
				if it.counted {
					failures++
				}
				t.fail(c, it, failures)
			}
			r.takeNotes(t, c, it.seq)
		}
	})
	if len(confirmed) > 0 {
		t.cmd.Ack = append(t.cmd.Ack, shard.Ack{Sub: c.sub, Ranges: confirmed})
	}
	if len(rejected) > 0 {
		r.discard(t, c.sub, model.CauseRejected, rejected)
	}
	if len(exhausted) > 0 {
		r.discard(t, c.sub, model.CauseMaxDeliveries, exhausted)
	}
	if heard > 0 {
		t.cmd.AckGap = append(t.cmd.AckGap, &shard.AckGap{Sub: c.sub, Version: heard})
	}
	t.bytes += 16 + rangeBytes*(len(confirmed)+len(rejected)+len(exhausted))
	t.settles = append(t.settles, c)
}

// rangeBytes is about what a range takes in a command.
const rangeBytes = 32

// appendRange adds a range behind the others, joined to the last one if no message lies between.
func appendRange(list []shard.Range, x shard.Range) []shard.Range {
	if n := len(list); n > 0 && list[n-1].After == x.Before {
		list[n-1].Through, list[n-1].After = x.Through, x.After
		return list
	}
	return append(list, x)
}

// outcomesApplied settles what the command had of a cursor's outcomes.
func (r *reign) outcomesApplied(c *cursor) {
	var out rpc.OutcomeAck
	c.flight.sweep(func(it *item) bool {
		if it.stage != proposed {
			return true
		}
		if c.shared == nil {
			out.Items = append(out.Items, rpc.DeliveryID{Seq: it.seq, Attempts: it.count})
		} else {
			c.shared.committed(it)
		}
		switch it.verdict {
		case confirm:
			c.release(it)
			return false
		case reject, exhaust:
			r.unheard(c, it)
			if it.moves {
				r.moveItem(c, it.rng(), it.verdict)
				return true
			}
			c.release(it)
			return false
		}
		if it.verdict.again() {
			c.failed--
		}
		if it.verdict.fails() {
			it.count++
		}
		r.back(c, it, it.verdict.parks())
		return true
	})
	if k := c.link; k != nil && len(out.Items) > 0 {
		out.Sub, out.Gen = k.sub, k.gen
		k.s.sayCommitted(&out)
	}
	if c.shared != nil {
		c.shared.answer()
		r.wake(c)
	}
	r.changed(c)
}
