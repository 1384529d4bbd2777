package endpoint

import (
	"bytes"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
)

// Link resumption (2.6.13). The application stores unsettled deliveries between links and lists them in its attach. The
// engine ensures that only listed deliveries are resumed, that the unsettled map fits in a frame, and that no new
// delivery is sent while either map is incomplete.

// setResumableLocked records the tags in the local unsettled map.
func (r *Receiver) setResumableLocked(unsettled []amqp.UnsettledDelivery) {
	r.resumable = nil
	if len(unsettled) == 0 {
		return
	}
	r.resumable = make(map[string]struct{}, len(unsettled))
	for _, u := range unsettled {
		r.resumable[string(u.Tag)] = struct{}{}
	}
}

// releaseRemoteUnsettledLocked frees the peer's unsettled map after the application has had its chance to read it.
func (l *link) releaseRemoteUnsettledLocked() {
	if l.remote == nil || len(l.remote.Unsettled) == 0 || l.session.conn.dead {
		return
	}
	trimmed := *l.remote // copy: callers of Remote may still be reading the original
	trimmed.Unsettled = []amqp.UnsettledDelivery{}
	size := min(l.remote.Footprint()-trimmed.Footprint(), l.size) // l.size is 0 if the link was already released
	l.remote, l.size = &trimmed, l.size-size
	c := l.session.conn
	c.attachBytes -= size
	freed := holding{memory: min(size, l.held.memory)}
	l.held.memory -= freed.memory
	c.refundLocked(&freed)
}

// takeResumableLocked reports whether tag is in the local unsettled map, and removes it so that it is resumed only
// once.
func (r *Receiver) takeResumableLocked(tag []byte) bool {
	_, named := r.resumable[string(tag)]
	delete(r.resumable, string(tag))
	return named
}

// resumeTransferLocked processes one frame of a resumed delivery. The payload is ignored because it was received
// before.
func (r *Receiver) resumeTransferLocked(t *amqp.Transfer) {
	if t.State != nil {
		r.cur.state = boundedState(t.State)
	}
	r.applySettledFlagLocked(t)
}

// completeResumedLocked finishes a resumed delivery and queues the Resumed event.
func (r *Receiver) completeResumedLocked(aborted bool) {
	cur := &r.cur
	if aborted && cur.in != nil {
		r.untrackLocked(cur.in)
		cur.in = nil
	}
	e := event{kind: evResumed, link: &r.link, final: cur.settled || aborted, state: cur.state,
		tag: bytes.Clone(cur.tag[:cur.tagLen]), extra: &eventExtra{aborted: aborted}}
	if cur.in != nil {
		e.in, e.gen, e.second = cur.in, cur.in.gen, cur.in.second
	}
	c := r.session.conn
	c.events = append(c.events, e)
	cur.in = nil
	r.resetPartialLocked()
}

// CompactState bounds the memory of an outcome that will be retained, for example for link resumption. It returns state
// unchanged if it takes at most 256 bytes. Otherwise Rejected loses its description and info, Modified loses its
// annotations, and any other state becomes Released.
func CompactState(state amqp.DeliveryState) amqp.DeliveryState {
	if amqp.StateFootprint(state) <= maxCompactState {
		return state
	}
	switch x := state.(type) {
	case amqp.Rejected:
		if x.Error != nil && len(x.Error.Condition) < maxCompactState {
			return amqp.Rejected{Error: &amqp.Error{Condition: x.Error.Condition}}
		}
		return amqp.Rejected{}
	case amqp.Modified:
		return amqp.Modified{DeliveryFailed: x.DeliveryFailed, UndeliverableHere: x.UndeliverableHere}
	}
	return amqp.Released{}
}

// maxCompactState is the largest footprint, in bytes, that CompactState leaves unchanged.
const maxCompactState = 256

// trimUnsettledLocked shrinks the unsettled map of a until the attach fits, appends the attach, and reports whether it
// succeeded.
//
// A receiver first drops the states, which the Handler can send again when a delivery is resumed. Then the map is
// halved repeatedly and marked incomplete (2.7.3). That is the last resort, because the link is then usable only until
// the peer has settled the listed deliveries and reattaches. If not even one entry fits, the map is sent empty and
// complete.
func (w *writer) trimUnsettledLocked(l *link, a *amqp.Attach) bool {
	if len(a.Unsettled) == 0 {
		return false
	}
	a.Unsettled = slices.Clone(a.Unsettled)
	if l.rcv != nil {
		for i := range a.Unsettled {
			a.Unsettled[i].State = nil
		}
	}
	for !w.frameLocked(l.session.localChannel, a) {
		if len(a.Unsettled) == 0 {
			return false
		}
		a.Unsettled = a.Unsettled[:len(a.Unsettled)/2]
		a.IncompleteUnsettled = len(a.Unsettled) > 0
	}
	l.local.IncompleteUnsettled = a.IncompleteUnsettled
	if l.rcv != nil {
		l.rcv.setResumableLocked(a.Unsettled)
	}
	return true
}
