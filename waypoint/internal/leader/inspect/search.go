package inspect

import (
	"errors"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// A page of a search ends at either of these bounds, so that the leader does little work for a caller that has gone.
const (
	maxSearchBytes = 16 << 20              // read from disk, with message.Overhead for each message
	maxSearchWork  = 50 * time.Millisecond // see selector.Message.Work
)

// search reads a page of the messages that match the request's selector.
func (r *Reader) search(topic uint64, req *pb.PeekRequest) (*pb.PeekResponse, error) {
	wanted, err := selector.Parse(req.Selector)
	if err != nil {
		return nil, err
	}
	response := new(pb.PeekResponse)
	var read int
	var work time.Duration
	for from := req.From; ; {
		chunk, atEnd, err := message.ReadPending(r.machine, req.Sub, from, message.MaxRead)
		if err != nil {
			return nil, err
		}
		for i := range chunk {
			m := &chunk[i]
			if len(response.Messages) == pageSize(req) || read >= maxSearchBytes || work >= maxSearchWork {
				response.Next = m.Seq
				return response, nil
			}
			matches, spent := match(wanted, m.Payload)
			work += spent
			read += len(m.Payload) + message.Overhead
			response.Searched++
			from = m.Seq + 1
			if !matches {
				continue
			}
			switch stored, err := message.Read(r.machine, topic, m.Seq); {
			case errors.Is(err, storage.ErrNotFound):
				// The message was deleted during the search.
			case err != nil:
				return nil, err
			default:
				response.Messages = append(response.Messages, r.peeked(req.Sub, &stored, startOf(&stored)))
			}
		}
		if atEnd {
			return response, nil
		}
	}
}

// match applies a selector to a payload, and returns the work that this took. A malformed message does not match.
func match(s *selector.Selector, payload []byte) (bool, time.Duration) {
	var head amqp.Sections
	if _, err := head.ScanHead(payload); err != nil {
		return false, 0
	}
	scanned := selector.NewMessage(&head)
	matches := s.Selects(&scanned)
	return matches, scanned.Work()
}
