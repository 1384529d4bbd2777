package inspect

import (
	"errors"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A queue browser reads messages without consuming them, and does not attach to the subscription at the leader. Instead, the
// browser's router reads the backlog page by page. The leader therefore keeps no state for the browser, and any later leader can
// serve the next page.

// maxBrowseScan bounds the messages that one page examines, including the messages that BrowsePage omits.
const maxBrowseScan = 4096

// BrowsePage reads a page of the messages that are available to consumers or in flight. Expired messages, delayed messages and
// dead letters are omitted.
func (r *Reader) BrowsePage(cur *shard.Cursor, req *pb.BrowseRequest) (*pb.BrowseResponse, error) {
	response := &pb.BrowseResponse{Next: req.From}
	now := r.clock.Now()
	timeline := r.clock.Timeline()
	// After an outage of the whole cluster, the downtime adds to the age of messages only once it is confirmed, because a wrong
	// clock looks the same (see package clustertime). Until then, a message that would have expired is kept, but consumers do not
	// get it. A browser must not see it either, so treat the downtime as confirmed.
	presumed := timeline.AssumeConfirmed()
	count := int(min(max(req.Count, 1), message.MaxRead))
	scanned := 0
	chunk := message.NewChunk(r.machine, cur.Sub)
	defer chunk.Close()
	atEnd, err := message.ScanBacklog(r.machine, cur.Sub, req.From, func(m *shard.Message) bool {
		response.Next = m.Seq + 1
		scanned++
		expires := m.Expiry.Deadline(m.Time, presumed)
		expired := expires != 0 && expires <= now
		delayed := m.Delay.Due(m.Time, timeline) > now
		if expired || delayed || r.machine.DeadLetterCause(cur.Sub, m.Seq) != 0 {
			return scanned < maxBrowseScan
		}
		return chunk.Add(m) && chunk.Len() < count
	})
	if err != nil {
		return nil, err
	}
	response.AtEnd = atEnd
	messages, err := chunk.Finish()
	for _, m := range messages {
		out := &pb.BrowsedMessage{
			Seq: m.Seq, Time: timeline.Wall(m.Time), Payload: m.Payload, TailSize: m.TailSize, Attempts: r.machine.Attempts(cur.Sub, m.Seq),
			Annotations: m.DeliveredAnnotations(), AgeMs: m.DeliveredAge(r.clock),
		}
		response.Messages = append(response.Messages, out)
	}
	return response, err
}

// BrowseTail reads a chunk of a large message's tail (the part that is stored separately). The response is empty if the message
// has been deleted.
func (r *Reader) BrowseTail(cur *shard.Cursor, req *pb.BrowseRequest) (*pb.BrowseResponse, error) {
	chunk, _, err := message.ReadTail(r.machine, cur.Feed, req.From, req.Offset)
	if errors.Is(err, storage.ErrNotFound) {
		return new(pb.BrowseResponse), nil
	}
	return &pb.BrowseResponse{Chunk: chunk}, err
}
