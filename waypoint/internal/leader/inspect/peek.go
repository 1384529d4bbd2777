package inspect

import (
	"cmp"
	"errors"
	"slices"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Peek reads the messages for a peek. It runs off the loop.
func (r *Reader) Peek(topic uint64, req *pb.PeekRequest) (*pb.PeekResponse, error) {
	if req.Selector != "" {
		return r.search(topic, req)
	}
	response := new(pb.PeekResponse)
	var readErr error
	room := uint64(rpc.WholePeekBytes)
	_, err := message.ScanBacklog(r.machine, req.Sub, req.From, func(m *shard.Message) bool {
		if len(response.Messages) == pageSize(req) || room == 0 {
			response.Next = m.Seq
			return false
		}
		var err error
		m.Payload, err = message.ReadPayload(r.machine, m)
		payload := startOf(m)
		if err == nil && req.Whole {
			var offset uint64
			if m.Seq == req.From {
				// The request may continue within its first message, where the previous response ran out of room.
				offset = req.Offset
			}
			payload, err = readRange(r.machine, topic, m, offset, room)
			room -= uint64(len(payload))
		}
		if errors.Is(err, storage.ErrNotFound) {
			// The message was deleted during the scan.
			return true
		}
		readErr = err
		if err != nil {
			return false
		}
		response.Messages = append(response.Messages, r.peeked(req.Sub, m, payload))
		return true
	})
	return response, errors.Join(err, readErr)
}

func pageSize(req *pb.PeekRequest) int { return int(min(max(req.Count, 1), rpc.MaxPeekMessages)) }

// startOf returns the part of a payload that a peek shows.
func startOf(m *shard.Message) []byte { return m.Payload[:min(len(m.Payload), rpc.MaxPeekBytes)] }

// peeked describes a message of a subscription. It copies shown, the part of the payload to return.
func (r *Reader) peeked(sub uint64, m *shard.Message, shown []byte) *pb.PeekedMessage {
	timeline := r.clock.Timeline()
	stored := timeline.Wall(m.Time)
	peeked := &pb.PeekedMessage{
		Seq: m.Seq, Time: stored, Size: uint64(len(m.Payload)) + m.TailSize, Failed: r.machine.Failures(sub, m.Seq),
		Expires: m.Expiry.Deadline(stored, nil), // without a timeline, the result is a wall-clock time like the argument
		Payload: slices.Clone(shown), Address: m.Address,
	}
	if m.Delay.Due(m.Time, timeline) > r.clock.Now() {
		peeked.State = rpc.MessageDelayed
	}
	return peeked
}

// readRange reads up to limit bytes of a message from an offset on, across its payload and its tail.
func readRange(machine *shard.Machine, topic uint64, m *shard.Message, offset, limit uint64) ([]byte, error) {
	head := uint64(len(m.Payload))
	size := head + m.TailSize
	offset = min(offset, size)
	end := min(offset+limit, size)
	data := slices.Clip(m.Payload[min(offset, head):min(end, head)])
	for at := max(offset, head); at < end; at = offset + uint64(len(data)) {
		chunk, _, err := message.ReadTail(machine, topic, m.Seq, at-head)
		if len(chunk) == 0 {
			return nil, cmp.Or(err, storage.ErrNotFound)
		}
		data = append(data, chunk[:min(uint64(len(chunk)), end-at)]...)
	}
	return data, nil
}
