package router

import (
	"errors"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// Subscribers that come back (2.6.13). The tag of a stored delivery says which one it is, so that any node can tell what a client means that names
// it when it attaches its link again: what became of it, or that it is undecided.

// resumeState are deliveries that the client is undecided about, and that go on with this link.
type resumeState struct {
	nextTag uint64 // of the next tag
	tag     []byte // scratch
	tags    map[position][]byte
	pending []pendingResume // in order; those that come are taken off
}

type position struct {
	shard uint32
	seq   uint64
}

type pendingResume struct {
	position
	tag []byte
}

// parseUnsettled reads the client's unsettled map. 2.6.13: what is not in ours it takes for settled; so what a message lacks that came in part comes again as a
// new one, whose sections may be others. That goes for all where the map is incomplete: such a link is there to make it smaller.
func (r *resumeState) parseUnsettled(remote *amqp.Attach) (list []store.Unsettled) {
	r.tags = map[position][]byte{}
	for _, u := range remote.Unsettled {
		h, ok := wire.ParseDeliveryTag(u.Tag)
		if !ok || u.State == nil && remote.IncompleteUnsettled {
			continue
		}
		switch u.State.(type) {
		case nil:
			r.tags[position{h.Shard, h.Seq}] = u.Tag
		case amqp.Accepted, amqp.Rejected, amqp.Released, amqp.Modified:
		default:
			continue
		}
		list = append(list, store.Unsettled{h, u.State})
	}
	return list
}

// responseMap makes our unsettled map of what is still to be confirmed, as far as it fits into an attach beside the rest.
func (r *resumeState) responseMap(undecided []store.Handle, attach int) []amqp.UnsettledDelivery {
	list := []amqp.UnsettledDelivery{}
	room := max(attach/4, attach-48<<10)
	for _, h := range undecided {
		p := position{h.Shard, h.Seq}
		tag := r.tags[p]
		if room -= len(tag) + 3; tag == nil || room < 0 {
			break
		}
		list = append(list, amqp.UnsettledDelivery{Tag: tag})
		r.pending = append(r.pending, pendingResume{p, tag})
	}
	r.tags = nil
	return list
}

// assignTag gives a delivery its tag: the one that it had, if it goes on with this link.
func (r *resumeState) assignTag(h store.Handle, out *endpoint.Outgoing) {
	if i := r.find(h); i >= 0 {
		out.Tag, out.Resume = r.pending[i].tag, true
		return
	}
	r.tag = wire.AppendDeliveryTag(r.tag[:0], h, r.nextTag)
	out.Tag = r.tag
	r.nextTag++
}

// sent takes a delivery off that has gone on.
func (r *resumeState) sent(h store.Handle) {
	if i := r.find(h); i >= 0 {
		r.pending = slices.Delete(r.pending, i, i+1)
	}
}

func (r *resumeState) find(h store.Handle) int {
	return slices.IndexFunc(r.pending, func(d pendingResume) bool { return d.position == position{h.Shard, h.Seq} })
}

// abortSkippedLocked tells the client of the deliveries that can't go on any more, now that a later one comes: they have been given up. The store keeps to
// the order, but for what has failed. False: there is no credit to say so.
func (d *durableLink) abortSkippedLocked(h store.Handle) bool {
	r := &d.resumed
	for len(r.pending) > 0 && r.pending[0].seq < h.Seq && (h.Count == 0 || r.find(h) >= 0) {
		if _, err := d.link.Send(&endpoint.Outgoing{Tag: r.pending[0].tag, Resume: true, Abort: true}, nil); errors.Is(err, endpoint.ErrNoCredit) {
			return false
		}
		r.pending = r.pending[1:]
	}
	return true
}
