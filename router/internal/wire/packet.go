package wire

import (
	"errors"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// PacketQueue sends waypoint packets on one link to another router, each as a presettled message with one data section.
// The zero value has no link. It is guarded by its owner's lock.
type PacketQueue struct {
	link    *endpoint.Sender // nil while there is none
	paused  bool             // another link is about to take over
	waiting []queuedPacket   // packets that wait for credit or for the end of a pause
	size    int64
}

type queuedPacket struct {
	msg    *endpoint.Message
	header []byte
}

// maxQueuedBytes bounds the waiting packets. Waypoints limit their own data in flight, so reaching it means that the
// other router is not reading.
const maxQueuedBytes = 64 << 20

// annotationEndpoints is the delivery annotation with the source and destination of a packet to or from an edge.
const annotationEndpoints amqp.Symbol = "x-opt-posthouse-endpoints"

// PacketHeader returns the header for a packet whose source or destination is not an end of the link.
func PacketHeader(from, to string) []byte {
	edit := amqp.Edit{DeliveryAnnotations: []amqp.Change{amqp.Set(annotationEndpoints, from+" "+to)}}
	b, err := edit.AppendHead(nil, &amqp.Sections{})
	if err != nil {
		panic("wire: encode packet header: " + err.Error()) // unreachable: the router built the annotation
	}
	return b
}

// DecodePacket returns a copy of a packet's content. from and to are empty unless it has a PacketHeader.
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

// Send takes ownership of content, and sends or queues it. header is nil or the result of PacketHeader. Send returns
// false if there is no link or the queue is full.
func (q *PacketQueue) Send(local *Local, header, content []byte) bool {
	if q.link == nil || q.size+int64(len(content)) > maxQueuedBytes {
		return false
	}
	x := queuedPacket{endpoint.NewMessage(content, local.Budget), header}
	if !q.paused && len(q.waiting) == 0 && q.sendOne(local, x, nil) {
		x.msg.Release()
		return true
	}
	q.waiting = append(q.waiting, x)
	q.size += int64(len(content))
	return true
}

func (q *PacketQueue) sendOne(local *Local, x queuedPacket, b *endpoint.Batch) bool {
	// One data section (3.2.6).
	size := len(x.msg.Bytes())
	head := [8]byte{0x00, 0x53, byte(amqp.CodeData), 0xb0, byte(size >> 24), byte(size >> 16), byte(size >> 8), byte(size)}
	out := endpoint.Outgoing{Prefix: head[:], Tail: x.msg.Bytes(), Message: x.msg, Settled: true}
	if x.header != nil {
		out.Prefix = append(x.header[:len(x.header):len(x.header)], head[:]...)
	}
	_, err := q.link.Send(&out, b)
	return local.SentOrDropped(q.link, err)
}

// SentOrDropped reports whether a send that returned err needs no retry. It logs a message that is too large to ever be
// sent.
func (l *Local) SentOrDropped(link *endpoint.Sender, err error) bool {
	if errors.Is(err, endpoint.ErrTooLarge) {
		l.Logger.Error("dropped a message that exceeds the other router's size limit",
			"node", link.Conn().Remote().ContainerID, "error", err)
		return true
	}
	return err == nil
}

// Flush sends waiting packets while the link has credit.
func (q *PacketQueue) Flush(local *Local, b *endpoint.Batch) {
	for q.link != nil && !q.paused && len(q.waiting) > 0 && q.sendOne(local, q.waiting[0], b) {
		q.size -= int64(len(q.waiting[0].msg.Bytes()))
		q.waiting[0].msg.Release()
		q.waiting = q.waiting[1:]
	}
}

// Close drops the waiting packets and the link.
func (q *PacketQueue) Close() {
	for _, x := range q.waiting {
		x.msg.Release()
	}
	*q = PacketQueue{}
}

// SetLink makes the queue send on link, and ends a pause.
func (q *PacketQueue) SetLink(link *endpoint.Sender) { q.link, q.paused = link, false }

// HasLink reports whether the queue has a link.
func (q *PacketQueue) HasLink() bool { return q.link != nil }

// SetPaused makes packets wait in the queue, or lets them go with the next flush.
func (q *PacketQueue) SetPaused(paused bool) { q.paused = paused }
