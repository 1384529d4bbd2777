package wire

import (
	"errors"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// PacketQueue are the waypoints' on their way to another node: settled, one data section each, on one link. Its owner's lock guards it.
type PacketQueue struct {
	link    *endpoint.Sender // nil while there is none
	paused  bool             // another link is to take over: nothing more goes out by this one
	waiting []queuedPacket   // for that, or for credit
	size    int64
}

type queuedPacket struct {
	msg    *endpoint.Message
	header []byte
}

// maxQueuedBytes bounds the bytes of bodies that wait for a neighbour's credit. Waypoints bound what they have on the way;
// more than this means that the neighbour does not read.
const maxQueuedBytes = 64 << 20

// annotationEndpoints is a delivery annotation of a body that comes from an edge, or is for one: which node it is from, and for which.
const annotationEndpoints amqp.Symbol = "x-opt-posthouse-behind"

// PacketHeader says that a body is of other nodes than the two ends of its link.
func PacketHeader(from, to string) []byte {
	edit := amqp.Edit{DeliveryAnnotations: []amqp.Change{amqp.Set(annotationEndpoints, from+" "+to)}}
	b, err := edit.AppendHead(nil, &amqp.Sections{})
	if err != nil {
		panic("router: address a body: " + err.Error()) // there is nothing in it that could be wrong
	}
	return b
}

// DecodePacket reads a body, and whose it is if it is not that of the link's two ends.
func DecodePacket(payload []byte) (content []byte, from, to string, err error) {
	var s amqp.Sections
	if err := s.Scan(payload); err != nil {
		return nil, "", "", err
	}
	if s.BodyKind() != amqp.BodyData {
		return nil, "", "", amqp.Errorf(amqp.ErrCondInvalidField, "no data section")
	}
	if s.Has(amqp.SectionDeliveryAnnotations) {
		way, err := s.DeliveryAnnotation(annotationEndpoints)
		if err != nil {
			return nil, "", "", err
		}
		if text, ok := way.Text(); ok {
			from, to, _ = strings.Cut(string(text), " ")
		}
	}
	return s.AppendData(nil), from, to, nil
}

// Send takes ownership of content. way is what behind makes, or nil. False: there is no link, or too much waits for it.
func (q *PacketQueue) Send(local *Local, way, content []byte) bool {
	if q.link == nil || q.size+int64(len(content)) > maxQueuedBytes {
		return false
	}
	x := queuedPacket{endpoint.NewMessage(content, local.Budget), way}
	if !q.paused && len(q.waiting) == 0 && q.sendOne(local, x, nil) {
		x.msg.Release()
		return true
	}
	q.waiting = append(q.waiting, x)
	q.size += int64(len(content))
	return true
}

func (q *PacketQueue) sendOne(local *Local, x queuedPacket, b *endpoint.Batch) bool {
	// 3.2.6: one data section around the body.
	size := len(x.msg.Bytes())
	head := [8]byte{0x00, 0x53, byte(amqp.CodeData), 0xb0, byte(size >> 24), byte(size >> 16), byte(size >> 8), byte(size)}
	out := endpoint.Outgoing{Prefix: head[:], Tail: x.msg.Bytes(), Message: x.msg, Settled: true}
	if x.header != nil {
		out.Prefix = append(x.header[:len(x.header):len(x.header)], head[:]...)
	}
	_, err := q.link.Send(&out, b)
	return local.SentOrDropped(q.link, err)
}

// SentOrDropped tells whether something between nodes need not wait: it went out, or never can.
func (l *Local) SentOrDropped(link *endpoint.Sender, err error) bool {
	if errors.Is(err, endpoint.ErrTooLarge) {
		l.Logger.Error("a message between nodes is larger than the other node takes, and was dropped", "node", link.Conn().Remote().ContainerID, "error", err)
		return true
	}
	return err == nil
}

// Flush sends what there is credit for.
func (q *PacketQueue) Flush(local *Local, b *endpoint.Batch) {
	for q.link != nil && !q.paused && len(q.waiting) > 0 && q.sendOne(local, q.waiting[0], b) {
		q.size -= int64(len(q.waiting[0].msg.Bytes()))
		q.waiting[0].msg.Release()
		q.waiting = q.waiting[1:]
	}
}

// Close drops what waits: the link is gone.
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
