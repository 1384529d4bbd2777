package inspect

import (
	"cmp"
	"errors"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Peek reads a page of a subscription's backlog, without consuming the messages. If req.Dropped is set, Peek instead reads the
// messages that the subscription has dropped but can still recover. It runs outside the leader's loop goroutine.
func (r *Reader) Peek(cur *shard.Cursor, req *pb.PeekRequest) (*pb.PeekResponse, error) {
	search, err := message.NewSearch(r.machine, req.Selector)
	if err != nil {
		return nil, err
	}
	search.DroppedBy = req.DroppedBy
	search.LettersOf, search.Origins = req.LettersOf, req.Origins
	p := &peekPage{reader: r, cur: cur, req: req, search: search, room: rpc.WholePeekBytes}
	var next uint64
	if req.Dropped != nil {
		next, err = message.NewDrops(r.machine, r.clock, cur, req.Dropped).ScanRecoverable(req.From, p.add)
	} else {
		_, err = message.ScanBacklog(r.machine, req.Sub, req.From, func(m *shard.Message) bool {
			if !p.add(m, nil) {
				next = m.Seq
			}
			return next == 0
		})
	}
	return &pb.PeekResponse{Messages: p.messages, Next: next, Searched: search.Searched}, errors.Join(err, search.Err, p.err)
}

// peekPage collects the messages of one response.
type peekPage struct {
	reader *Reader
	cur    *shard.Cursor
	req    *pb.PeekRequest
	search *message.Search

	messages []*pb.PeekedMessage
	room     uint64 // the bytes left in the response, if whole messages are requested
	err      error
}

// add adds m to the page if m matches, and returns false if the page ends before m. extent is nil unless m is a dropped message.
func (p *peekPage) add(m *shard.Message, extent *shard.DropExtent) bool {
	if len(p.messages) == pageSize(p.req) || p.room == 0 || p.search.Exhausted() {
		return false
	}
	if !p.search.Read(m) {
		return true
	}
	shown, err := p.shownPart(m)
	if errors.Is(err, storage.ErrNotFound) {
		// The message was deleted during the scan.
		return true
	}
	if err != nil {
		p.err = err
		return false
	}
	peeked := p.reader.peeked(p.cur, m, shown)
	if !p.req.Whole {
		peeked.Annotations = annotationsOf(m.Payload)
	} else if m.Copy != nil {
		// A copy's payload has the original's delay, so an export needs the time from which that delay counts.
		peeked.Time -= int64(m.Copy.Age)
	}
	if extent != nil {
		peeked.State = rpc.MessageDropped
		peeked.Cause = extent.Cause.String()
		peeked.Since = p.reader.clock.Timeline().Wall(extent.Last)
	}
	p.messages = append(p.messages, peeked)
	return true
}

// annotationsOf returns a copy of a message's annotations, or nil if they are malformed or too large for a page.
func annotationsOf(payload []byte) []byte {
	var head amqp.Sections
	if _, err := head.ScanHead(payload); err != nil {
		return nil
	}
	annotations := head.Bytes(amqp.SectionMessageAnnotations)
	if len(annotations) > rpc.MaxPeekBytes {
		return nil
	}
	return slices.Clone(annotations)
}

// shownPart returns the bytes of a message that belong in the response.
func (p *peekPage) shownPart(m *shard.Message) ([]byte, error) {
	if !p.req.Whole {
		return m.Payload[:min(len(m.Payload), rpc.MaxPeekBytes)], nil
	}
	var offset uint64
	if m.Seq == p.req.From {
		// The request may resume within the first message, where the previous response ran out of room.
		offset = p.req.Offset
	}
	part, err := readRange(p.reader.machine, p.cur.Feed, m, offset, p.room)
	p.room -= min(p.room, uint64(len(part)+len(cmp.Or(m.Address, p.cur.FirstAddress))+describedBytes))
	return part, err
}

// describedBytes is a generous estimate of what a response needs to describe a message. It bounds the number of tiny messages.
const describedBytes = 256

func pageSize(req *pb.PeekRequest) int {
	if req.Whole {
		return int(max(req.Count, 1)) // peekPage.room bounds the page
	}
	return int(min(max(req.Count, 1), rpc.MaxPeekMessages))
}

// peeked describes a message of a subscription. The result holds a copy of the payload bytes to be shown.
func (r *Reader) peeked(cur *shard.Cursor, m *shard.Message, shown []byte) *pb.PeekedMessage {
	timeline := r.clock.Timeline()
	stored := timeline.Wall(m.Time)
	peeked := &pb.PeekedMessage{
		Seq: m.Seq, Time: stored, Size: uint64(len(m.Payload)) + m.TailSize, Failed: r.machine.Failures(cur.Sub, m.Seq),
		// The response needs a wall-clock time. Deadline returns one if it gets a wall-clock time and a nil timeline.
		Expires: m.Expiry.Deadline(stored, nil),
		Payload: slices.Clone(shown), Address: cmp.Or(m.Address, cur.FirstAddress),
	}
	if m.Delay.Due(m.Time, timeline) > r.clock.Now() {
		peeked.State = rpc.MessageDelayed
	}
	if m.Copy != nil {
		peeked.CopyOf = m.Copy.Seq
	}
	return peeked
}

// readRange reads up to limit bytes of a message, starting at offset. The range may span m.Payload and the tail (the part of a
// large message that is stored separately).
func readRange(machine *shard.Machine, feed uint64, m *shard.Message, offset, limit uint64) ([]byte, error) {
	head := uint64(len(m.Payload))
	size := head + m.TailSize
	offset = min(offset, size)
	end := min(offset+limit, size)
	data := slices.Clip(m.Payload[min(offset, head):min(end, head)])
	for at := max(offset, head); at < end; at = offset + uint64(len(data)) {
		chunk, _, err := message.ReadTail(machine, feed, m.Seq, at-head)
		if len(chunk) == 0 {
			return nil, cmp.Or(err, storage.ErrNotFound)
		}
		data = append(data, chunk[:min(uint64(len(chunk)), end-at)]...)
	}
	return data, nil
}
