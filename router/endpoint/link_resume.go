package endpoint

import (
	"bytes"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
)

// Deliveries of an earlier link of the same name that go on with this one (2.6.13). What a link knows of its deliveries ends with it here: to keep
// what may be asked for again is its owner's business, and to say so in the unsettled map of his attach. The engine sees to it that only what is in
// the map is resumed, that the map fits into a frame, and that nothing new is sent while one of the maps is incomplete.

// namesLocked notes what our attach says to be unsettled.
func (r *Receiver) namesLocked(unsettled []amqp.UnsettledDelivery) {
	r.resumable = nil
	if len(unsettled) == 0 {
		return
	}
	r.resumable = make(map[string]struct{}, len(unsettled))
	for _, u := range unsettled {
		r.resumable[string(u.Tag)] = struct{}{}
	}
}

// letGoNamedLocked forgets what the peer's attach says to be unsettled: whoever wants to know has read it.
func (l *link) letGoNamedLocked() {
	if l.remote == nil || len(l.remote.Unsettled) == 0 || l.session.conn.dead {
		return
	}
	less := *l.remote // somebody may be reading it
	less.Unsettled = []amqp.UnsettledDelivery{}
	size := min(l.remote.Footprint()-less.Footprint(), l.size) // it counts nothing any more when it is over
	l.remote, l.size = &less, l.size-size
	l.session.conn.keepLocked(-size)
}

// resumesLocked tells whether a resumed delivery is in our map. Each is resumed once.
func (r *Receiver) resumesLocked(tag []byte) bool {
	_, named := r.resumable[string(tag)]
	delete(r.resumable, string(tag))
	return named
}

// resumeLocked takes in a frame of a resumed delivery. Its payload has been here before.
func (r *Receiver) resumeLocked(t *amqp.Transfer) {
	if t.State != nil {
		r.cur.state = keptState(t.State)
	}
	r.settledByFrameLocked(t)
}

// resumedLocked is the end of a resumed delivery's transfer.
func (r *Receiver) resumedLocked(aborted bool) {
	cur := &r.cur
	if aborted && cur.in != nil {
		r.forgetLocked(cur.in)
		cur.in = nil
	}
	e := event{kind: evResumed, link: &r.link, flag: cur.settled || aborted, state: cur.state,
		tag: bytes.Clone(cur.tag[:cur.tagLen]), rare: &rareEvent{aborted: aborted}}
	if cur.in != nil {
		e.in, e.gen, e.second = cur.in, cur.in.gen, cur.in.second
	}
	c := r.session.conn
	c.events = append(c.events, e)
	cur.in = nil
	r.closePartialLocked()
}

// CompactState is an outcome as it is remembered: one that says much, of which there may be many, says the least that it means.
func CompactState(state amqp.DeliveryState) amqp.DeliveryState {
	if amqp.StateFootprint(state) <= briefMost {
		return state
	}
	switch x := state.(type) {
	case amqp.Rejected:
		if x.Error != nil && len(x.Error.Condition) < briefMost {
			return amqp.Rejected{Error: &amqp.Error{Condition: x.Error.Condition}}
		}
		return amqp.Rejected{}
	case amqp.Modified:
		return amqp.Modified{DeliveryFailed: x.DeliveryFailed, UndeliverableHere: x.UndeliverableHere}
	}
	return amqp.Released{}
}

// briefMost is up to what size an outcome is remembered as it was.
const briefMost = 256

// lessUnsettledLocked appends the link's attach, a, with less in its unsettled map, if that makes it fit: without states first, which a Handler can tell as
// well when the delivery is resumed; then with a part of it. 2.7.3: the map is incomplete then. That is better than no link, but it comes last: such a
// link serves until the peer has settled what is in the map and attaches again. If there is no room for a single one we know of none.
func (w *writer) lessUnsettledLocked(l *link, a *amqp.Attach) bool {
	if len(a.Unsettled) == 0 {
		return false
	}
	a.Unsettled = slices.Clone(a.Unsettled)
	if l.rcv != nil {
		for i := range a.Unsettled {
			a.Unsettled[i].State = nil
		}
	}
	for !w.frameLocked(l.session.local, a) {
		if len(a.Unsettled) == 0 {
			return false
		}
		a.Unsettled = a.Unsettled[:len(a.Unsettled)/2]
		a.IncompleteUnsettled = len(a.Unsettled) > 0
	}
	l.local.IncompleteUnsettled = a.IncompleteUnsettled
	if l.rcv != nil {
		l.rcv.namesLocked(a.Unsettled)
	}
	return true
}
