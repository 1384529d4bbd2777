package wire

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// NoGroup is the group number of a packet that belongs to no Raft group, or that travels to or from an edge.
const NoGroup uint32 = math.MaxUint32

// metaGroup is the Raft group that keeps the cluster's metadata, and grants each router a lease that the router must keep
// renewing.
const metaGroup uint32 = 0

// PacketQueue sends waypoint packets on a connection to another router. A waypoint is a node's part of the replicated store, and
// its packets, such as Raft messages, are opaque bytes to the routers. Each packet is a presettled message with one data section.
// The zero value has no link. The queue's owner must guard the queue with a lock.
//
// Each Raft group has a separate link, so that one group's backlog delays only that group. The owner attaches LinkWaypoint, which
// carries the packets of NoGroup. When a group sends its first packet, the queue attaches the group's link in the same session:
// "posthouse.waypoint.3" for group 3. Each link has its own credit and queue, and the connection's writer serves the links
// round-robin, frame by frame.
//
// The meta group's link has high priority, because a late lease renewal stops all durable publishing at a router.
type PacketQueue struct {
	main   *endpoint.Sender // the LinkWaypoint link; nil while there is none
	paused bool             // packets wait, because another connection is about to take over
	groups []*groupQueue
	size   int64 // bytes in the waiting packets of all groups
}

// groupQueue is one group's part of a PacketQueue.
type groupQueue struct {
	group   uint32
	link    *endpoint.Sender // nil until the group sends on the current connection
	waiting []queuedPacket   // packets that wait for credit or for the end of a pause
	size    int64
}

type queuedPacket struct {
	msg    *endpoint.Message
	header []byte
}

// maxQueuedBytes bounds the waiting packets of all groups together. Waypoints limit their own data in flight, so the bound is
// reached only if the other router is not reading. A group may always queue reservedBytes, so that a blocked group cannot starve
// the other groups.
const (
	maxQueuedBytes = 64 << 20
	reservedBytes  = 1 << 20
)

// IsPacketLink reports whether a link between routers with the given name carries waypoint packets.
func IsPacketLink(name string) bool {
	return name == LinkWaypoint || strings.HasPrefix(name, LinkWaypoint+".")
}

// annotationEndpoints is the delivery annotation with the source and destination of a packet to or from an edge.
const annotationEndpoints amqp.Symbol = "x-opt-posthouse-endpoints"

// PacketHeader returns a header that names a packet's source and destination nodes. A packet needs the header if these nodes are
// not the two ends of the link, as when an interior router relays a packet for an edge.
func PacketHeader(from, to string) []byte {
	edit := amqp.Edit{DeliveryAnnotations: []amqp.Change{amqp.Set(annotationEndpoints, from+" "+to)}}
	b, err := edit.AppendHead(nil, &amqp.Sections{})
	if err != nil {
		panic("wire: encode packet header: " + err.Error()) // unreachable: the router built the annotation
	}
	return b
}

// DecodePacket returns a copy of a packet's content. If the packet has a PacketHeader, it also returns the source and the
// destination.
func DecodePacket(payload []byte) (content []byte, from, to string, err error) {
	var s amqp.Sections
	if err := s.Scan(payload); err != nil {
		return nil, "", "", err
	}
	if s.BodyKind() != amqp.BodyData {
		return nil, "", "", amqp.Errorf(amqp.ErrCondInvalidField, "packet has no data section")
	}
	if s.Has(amqp.SectionDeliveryAnnotations) {
		header, err := s.DeliveryAnnotation(annotationEndpoints)
		if err != nil {
			return nil, "", "", err
		}
		if text, ok := header.Text(); ok {
			from, to, _ = strings.Cut(string(text), " ")
		}
	}
	return s.AppendData(nil), from, to, nil
}

// Send sends or queues a copy of content. header is nil or the result of PacketHeader. Send returns false if there is
// no link or the queue is full.
func (q *PacketQueue) Send(local *Local, group uint32, header, content []byte) bool {
	if q.main == nil {
		return false
	}
	i := slices.IndexFunc(q.groups, func(g *groupQueue) bool { return g.group == group })
	if i < 0 {
		i = len(q.groups)
		q.groups = append(q.groups, &groupQueue{group: group})
	}
	g := q.groups[i]
	size := int64(len(content))
	queueFull := q.size+size > maxQueuedBytes
	reserveUsed := g.size >= reservedBytes
	if queueFull && reserveUsed {
		return false
	}
	x := queuedPacket{endpoint.CopyMessage(content, local.Budget), header}
	// A packet must not overtake the waiting packets of its group.
	if len(g.waiting) > 0 || !q.sendOne(local, g, x, nil) {
		g.waiting = append(g.waiting, x)
		g.size += size
		q.size += size
	}
	return true
}

// sendOne passes a packet to its group's link, and releases the packet's message. It returns false if the packet must wait.
func (q *PacketQueue) sendOne(local *Local, g *groupQueue, x queuedPacket, b *endpoint.Batch) bool {
	if q.paused || (g.link == nil && !q.attach(local, g)) {
		return false
	}
	// One data section (3.2.6).
	size := len(x.msg.Bytes())
	head := [8]byte{0x00, 0x53, byte(amqp.CodeData), 0xb0, byte(size >> 24), byte(size >> 16), byte(size >> 8), byte(size)}
	out := endpoint.Outgoing{Prefix: head[:], Tail: x.msg.Bytes(), Message: x.msg, Settled: true}
	if x.header != nil {
		// Capping the slice makes append copy it, so that the caller's header is not modified.
		out.Prefix = append(x.header[:len(x.header):len(x.header)], head[:]...)
	}
	if _, err := g.link.Send(&out, b); !local.SentOrDropped(g.link, err) {
		return false
	}
	x.msg.Release()
	return true
}

// attach gives the group a link, and fails only if the connection is ending. The Data of a new link is its name.
func (q *PacketQueue) attach(local *Local, g *groupQueue) bool {
	if g.group == NoGroup {
		g.link = q.main
		return true
	}
	name := fmt.Sprintf("%s.%d", LinkWaypoint, g.group)
	link, err := q.main.Session().NewSender(amqp.Attach{Name: name, SndSettleMode: amqp.SenderSettled,
		Source: &amqp.Source{Address: local.Node}, Target: &amqp.Target{Address: name}}, name)
	if err != nil {
		return false
	}
	if g.group == metaGroup {
		link.SetPriority(endpoint.PriorityHigh)
	}
	g.link = link
	return true
}

// SentOrDropped reports whether a send that returned err needs no retry: either the message was sent, or it is too large to ever
// be sent. The second case is logged.
func (l *Local) SentOrDropped(link *endpoint.Sender, err error) bool {
	if errors.Is(err, endpoint.ErrTooLarge) {
		l.Logger.Error("dropped a message that exceeds the other router's size limit",
			"node", link.Conn().Remote().ContainerID, "error", err)
		return true
	}
	return err == nil
}

// Flush sends waiting packets while their links have credit.
func (q *PacketQueue) Flush(local *Local, b *endpoint.Batch) {
	for _, g := range q.groups {
		for len(g.waiting) > 0 {
			size := int64(len(g.waiting[0].msg.Bytes()))
			if !q.sendOne(local, g, g.waiting[0], b) {
				break
			}
			g.waiting = g.waiting[1:]
			g.size -= size
			q.size -= size
		}
	}
}

// Written reports whether the links have written all packets that were passed to them. Further packets may still be waiting in
// the queue.
func (q *PacketQueue) Written() bool {
	return !slices.ContainsFunc(q.groups, func(g *groupQueue) bool { return g.link != nil && g.link.Outstanding() > 0 })
}

// Close drops the waiting packets and the links.
func (q *PacketQueue) Close() {
	for _, g := range q.groups {
		for _, x := range g.waiting {
			x.msg.Release()
		}
	}
	*q = PacketQueue{}
}

// SetLink makes the queue send on the connection of link, which must be a LinkWaypoint link. SetLink also ends a pause.
func (q *PacketQueue) SetLink(link *endpoint.Sender) {
	q.main = link
	q.paused = false
	// The groups' links belong to the old connection. sendOne attaches new ones on demand.
	for _, g := range q.groups {
		g.link = nil
	}
}

// HasLink reports whether the queue has a link.
func (q *PacketQueue) HasLink() bool { return q.main != nil }

// SetPaused pauses or resumes sending. While the queue is paused, packets wait in it. After the pause, the next Flush sends them.
func (q *PacketQueue) SetPaused(paused bool) { q.paused = paused }
