package message

import (
	"errors"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/deadletter"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A page of a search ends at any of these bounds, so that the leader does little work for a caller that has gone.
const (
	maxSearchBytes = 16 << 20              // read from disk, with Overhead for each message
	maxSearchWork  = 50 * time.Millisecond // see selector.Message.Work
	// A caller that gets no answer within 5 s repeats its request. Even with a slow disk the page must end before that, or
	// the searches would pile up.
	maxSearchTime = time.Second
)

// Search reads and selects the messages for one page of an operator's request. It is safe to use off the loop.
type Search struct {
	Searched uint64 // the messages that were tested against the selector or DroppedBy
	Err      error  // of a read; it ends the page

	// DroppedBy, if set, selects only the dead letters of the subscription or queue with this name.
	DroppedBy string

	machine  *shard.Machine
	selector *selector.Selector // nil to select all
	began    time.Time
	read     int
	work     time.Duration
}

// NewSearch returns a search for the messages that match a selector, which may be empty.
func NewSearch(m *shard.Machine, expression string) (s *Search, err error) {
	s = &Search{machine: m, began: time.Now()}
	if expression != "" {
		s.selector, err = selector.Parse(expression)
	}
	return s, err
}

// Exhausted reports whether the page must end.
func (s *Search) Exhausted() bool {
	// A page that ended before its first record would be requested again forever.
	isLate := s.read > 0 && time.Since(s.began) >= maxSearchTime
	return s.Err != nil || s.read >= maxSearchBytes || s.work >= maxSearchWork || isLate
}

// Skip counts a record whose payload is not read.
func (s *Search) Skip() { s.read += Overhead }

// Read sets the payload of m, and reports whether the message still exists and is selected. A selector selects no
// malformed message.
func (s *Search) Read(m *shard.Message) bool {
	payload, err := ReadPayload(s.machine, m)
	if err != nil {
		if !errors.Is(err, storage.ErrNotFound) {
			s.Err = err
		}
		return false
	}
	m.Payload = payload
	s.read += len(payload) + Overhead
	if s.selector == nil && s.DroppedBy == "" {
		return true
	}
	s.Searched++
	if s.DroppedBy != "" {
		if origin, err := deadletter.Read(payload); err != nil || !droppedBy(origin.Subscription, origin.Address, s.DroppedBy) {
			return false
		}
	}
	if s.selector == nil {
		return true
	}
	var head amqp.Sections
	if _, err := head.ScanHead(payload); err != nil {
		return false
	}
	scanned := selector.NewMessage(&head)
	selected := s.selector.Selects(&scanned)
	s.work += scanned.Work()
	return selected
}

// droppedBy reports whether the name that an operator gave identifies a dead letter's subscription. A queue is named by
// its address, which may have a leading slash.
func droppedBy(subscription, address, name string) bool {
	isQueue := subscription == model.QueueName(address)
	return subscription == name || (isQueue && address == model.CanonicalQueue(name))
}
