package message

import (
	"errors"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/deadletter"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// An operator's search is answered in pages, one for each request. A page ends at the first of these bounds, so that the leader
// wastes little work if the caller has disconnected.
const (
	// maxSearchBytes bounds the bytes that a page reads. Each message counts as its payload's size plus Overhead.
	maxSearchBytes = 16 << 20
	maxSearchWork  = 50 * time.Millisecond // estimated processor time for evaluating the selector
	// A caller retries if it gets no answer within 5 s. The page must end before that even on a slow disk, or each retry would
	// start another search while the earlier searches are still running.
	maxSearchTime = time.Second
)

// Search reads and selects the messages for one page of an operator's request. It is safe to use off the loop.
type Search struct {
	Searched uint64 // how many messages were tested against the selector or DroppedBy
	Err      error  // a read error, which ends the page

	// DroppedBy, if set, selects only the dead letters of the subscription or queue with this name.
	DroppedBy string
	// LettersOf, if set, hides all messages except the dead letters of this user's subscriptions and of queues whose original
	// address matches a pattern in Origins. A hidden message is neither tested nor counted in Searched, so that the result reveals
	// nothing about its contents.
	LettersOf string
	Origins   []string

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
	// The time limit applies only once a message has been read. Otherwise a slow start could end the page without any progress,
	// and the caller would request the same page forever.
	isLate := s.read > 0 && time.Since(s.began) >= maxSearchTime
	return s.Err != nil || s.read >= maxSearchBytes || s.work >= maxSearchWork || isLate
}

// Skip counts a message toward maxSearchBytes when the caller has read only its metadata, and not its payload.
func (s *Search) Skip() { s.read += Overhead }

// Read loads the payload of m, and reports whether the message still exists and is selected. A malformed message never matches a
// selector.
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
	if s.LettersOf != "" && !s.isOwnLetter(payload) {
		return false
	}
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

func (s *Search) isOwnLetter(payload []byte) bool {
	origin, err := deadletter.Read(payload)
	if err != nil || (origin.Owner != s.LettersOf && origin.Owner != model.QueueOwner) {
		return false
	}
	return slices.ContainsFunc(s.Origins, func(pattern string) bool { return model.Match(pattern, origin.Address) })
}

// droppedBy reports whether name, as given by an operator, identifies the source of a dead letter. subscription and address are
// the source that the dead letter records. An operator names a subscription by its name, and a queue by its address, with or
// without a leading slash.
func droppedBy(subscription, address, name string) bool {
	isQueue := subscription == model.QueueName(address)
	return subscription == name || (isQueue && address == model.CanonicalQueue(name))
}
