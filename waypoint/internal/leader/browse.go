package leader

import (
	"errors"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A queue browser is not a link of the cursor. Its router reads the backlog page by page, so the leader keeps no state
// for it, and any later leader can serve the next page.

// maxBrowseScan bounds the messages that one page examines, including those that it omits.
const maxBrowseScan = 4096

// browse handles pb.BrowseRequest.
func (in *inspector) browse(req *pb.BrowseRequest, reply replyFunc) {
	cur, ok := in.machine.Cursor(req.Sub)
	if !ok || cur.Owner != model.QueueOwner || cur.Address != req.Address { // the address is what was authorized
		reply(nil, errNoCursor(req.Sub))
		return
	}
	in.readVerified(reply, func() error {
		read := in.readBrowsePage
		if req.Tail {
			read = in.readBrowseTail
		}
		response, err := read(&cur, req)
		if err == nil {
			reply(response, nil)
		}
		return err
	})
}

// readBrowsePage reads the messages that a consumer could get or has, so none that is expired, delayed or a dead letter.
func (in *inspector) readBrowsePage(cur *shard.Cursor, req *pb.BrowseRequest) (*pb.BrowseResponse, error) {
	response := &pb.BrowseResponse{Next: req.From}
	now := in.cfg.Raft.Now()
	timeline := in.cfg.Raft.Timeline()
	count := int(min(max(req.Count, 1), maxReadMessages))
	scanned := 0
	chunk := newReadChunk(in.machine, cur.Sub)
	defer chunk.close()
	atEnd, err := scanBacklog(in.machine, cur.Sub, req.From, func(m *shard.Message) bool {
		response.Next = m.Seq + 1
		scanned++
		expires := m.Expiry.Deadline(m.Time, timeline)
		expired := expires != 0 && expires <= now
		delayed := m.Delay.Due(m.Time, timeline) > now
		if expired || delayed || in.machine.DeadLetterCause(cur.Sub, m.Seq) != 0 {
			return scanned < maxBrowseScan
		}
		return chunk.add(m) && len(chunk.stored) < count
	})
	if err != nil {
		return nil, err
	}
	response.AtEnd = atEnd
	messages, err := chunk.finish()
	for _, m := range messages {
		out := &pb.BrowsedMessage{
			Seq: m.seq, Time: timeline.Wall(m.time), Payload: m.payload, TailSize: m.tailSize, Attempts: in.machine.Attempts(cur.Sub, m.seq),
		}
		if m.annotations != nil {
			out.Annotations = m.annotations.encoded
		}
		if m.expiry != (shard.Expiry{}) {
			// The age is at least 1, because 0 stands for a message without an expiry.
			out.AgeMs = uint64(max(timeline.Age(m.time, now), 1))
		}
		response.Messages = append(response.Messages, out)
	}
	return response, err
}

func (in *inspector) readBrowseTail(cur *shard.Cursor, req *pb.BrowseRequest) (*pb.BrowseResponse, error) {
	chunk, _, err := readTail(in.machine, cur.Topic, req.From, req.Offset)
	if errors.Is(err, storage.ErrNotFound) {
		return new(pb.BrowseResponse), nil
	}
	return &pb.BrowseResponse{Chunk: chunk}, err
}
