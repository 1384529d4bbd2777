package router

import (
	"errors"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// resumeState resumes the deliveries of a durable subscriber that reattaches with an unsettled map (2.6.13). The tag of
// a stored delivery encodes its store.Handle, so any node can interpret the map. Outcomes in it are committed before
// the attach is accepted. Undecided deliveries are sent again with their old tag and the resume flag.
type resumeState struct {
	nextTag uint64 // makes each tag unique on the link
	tag     []byte // scratch
	tags    map[position][]byte
	pending []pendingResume // undecided deliveries that the store has yet to redeliver, in order
}

type position struct {
	shard uint32
	seq   uint64
}

type pendingResume struct {
	position
	tag []byte
}

// parseUnsettled returns the deliveries in the client's unsettled map that the store must look at. It leaves out
// partially received ones, whose sections may differ on redelivery, and all undecided ones if the map is incomplete,
// since such a link exists only to shrink the map. The client treats those as settled (2.6.13), and gets them again as
// new deliveries.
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
		list = append(list, store.Unsettled{Handle: h, State: u.State})
	}
	return list
}

// responseMap returns the router's unsettled map: the undecided deliveries, as many as fit into an attach of maxAttach
// bytes.
func (r *resumeState) responseMap(undecided []store.Handle, maxAttach int) []amqp.UnsettledDelivery {
	list := []amqp.UnsettledDelivery{}
	space := max(maxAttach/4, maxAttach-48<<10)
	for _, h := range undecided {
		p := position{h.Shard, h.Seq}
		tag := r.tags[p]
		if space -= len(tag) + 3; tag == nil || space < 0 {
			break
		}
		list = append(list, amqp.UnsettledDelivery{Tag: tag})
		r.pending = append(r.pending, pendingResume{p, tag})
	}
	r.tags = nil
	return list
}

// assignTag sets the tag of a delivery. A resumed delivery keeps its old one.
func (r *resumeState) assignTag(h store.Handle, out *endpoint.Outgoing) {
	if i := r.find(h); i >= 0 {
		out.Tag, out.Resume = r.pending[i].tag, true
		return
	}
	r.tag = wire.AppendDeliveryTag(r.tag[:0], h, r.nextTag)
	out.Tag = r.tag
	r.nextTag++
}

// sent records that a delivery has been sent, and is no longer pending.
func (r *resumeState) sent(h store.Handle) {
	if i := r.find(h); i >= 0 {
		r.pending = slices.Delete(r.pending, i, i+1)
	}
}

func (r *resumeState) find(h store.Handle) int {
	return slices.IndexFunc(r.pending, func(d pendingResume) bool { return d.position == position{h.Shard, h.Seq} })
}

// abortSkippedLocked aborts the pending deliveries that precede h. The store delivers in order, except for failed
// messages, so it must have dropped them. It returns false if there is no credit for the aborts.
func (d *durableLink) abortSkippedLocked(h store.Handle) bool {
	r := &d.resumed
	for len(r.pending) > 0 && r.pending[0].seq < h.Seq && (h.Count == 0 || r.find(h) >= 0) {
		if _, err := d.link.Send(&endpoint.Outgoing{Tag: r.pending[0].tag, Resume: true, Abort: true},
			nil); errors.Is(err, endpoint.ErrNoCredit) {
			return false
		}
		r.pending = r.pending[1:]
	}
	return true
}
