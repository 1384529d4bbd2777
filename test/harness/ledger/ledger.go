package ledger

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"sync"
)

// Outcome is the result of a publish, as seen by the publisher.
type Outcome uint8

const (
	Pending  Outcome = iota // no response yet; counts as Unknown
	Accepted                // must be delivered
	Refused                 // rejected or released; must not be delivered
	Unknown                 // may be delivered
)

func (o Outcome) String() string {
	return [...]string{"pending", "accepted", "refused", "unknown"}[o]
}

// Ledger records the messages sent and received in one test. It is safe for concurrent use.
type Ledger struct {
	mu          sync.Mutex
	publishers  map[string]*Publisher
	subscribers map[string]*Subscriber
}

// New returns an empty ledger.
func New() *Ledger {
	return &Ledger{publishers: map[string]*Publisher{}, subscribers: map[string]*Subscriber{}}
}

// Publisher records one publisher link. Its messages are numbered from 0, in the order sent.
type Publisher struct {
	mu       sync.Mutex
	name     string
	address  string
	outcomes []Outcome
}

// Publisher registers a publisher to address. It panics if the name is in use or contains a slash.
func (l *Ledger) Publisher(name, address string) *Publisher {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.publishers[name] != nil || strings.Contains(name, "/") {
		panic("publisher " + name + " is in use or contains a slash")
	}
	p := &Publisher{name: name, address: address}
	l.publishers[name] = p
	return p
}

// Send records the next message, and returns its number and the ID that it must carry.
func (p *Publisher) Send() (n int, id string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n = len(p.outcomes)
	p.outcomes = append(p.outcomes, Pending)
	return n, p.name + "/" + strconv.Itoa(n)
}

// Settle records the outcome of message n. It panics if the message already has one.
func (p *Publisher) Settle(n int, o Outcome) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.outcomes[n] != Pending {
		panic(fmt.Sprintf("%s/%d has two outcomes: %s, then %s", p.name, n, p.outcomes[n], o))
	}
	p.outcomes[n] = o
}

// Counts returns how many messages have each outcome.
func (p *Publisher) Counts() map[Outcome]int {
	p.mu.Lock()
	defer p.mu.Unlock()
	counts := map[Outcome]int{}
	for _, o := range p.outcomes {
		counts[o]++
	}
	return counts
}

// Delivery is a message as a subscriber received it.
type Delivery struct {
	ID          string
	Count       uint32 // header.delivery-count
	Redelivered bool   // first-acquirer=false

	Link int // the link's number; deliveries on earlier links are ordered first
}

// Subscriber records one durable subscription, over all its links, or one direct receiver.
type Subscriber struct {
	mu                sync.Mutex
	name              string
	address           string
	from              map[string]int // by publisher: the first number that must be delivered
	until             map[string]int // by publisher: the first number sent after End
	ended             bool
	deliveries        []Delivery
	seen              map[string][]bool // by publisher and number
	acked             map[string]bool   // IDs whose acknowledgement the server has settled
	deliveredAfterAck []string          // IDs that were delivered after that
	dropped           int               // messages reported as dropped
	partitionLoss     int               // reported upper bound of the messages lost to partitions
	partitioned       map[string]int    // by publisher: numbers below this may be lost to a partition
	mayRepeat         bool
	mayReorder        bool
	mayMiss           bool
	mayDrop           bool
	exact             bool
}

// Subscriber registers a subscription on address. It must receive the messages that are sent from now on.
func (l *Ledger) Subscriber(name, address string) *Subscriber {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.subscribers[name] != nil {
		panic("subscriber " + name + " is in use")
	}
	s := &Subscriber{name: name, address: address, from: map[string]int{}, until: map[string]int{}, seen: map[string][]bool{}, acked: map[string]bool{}}
	for _, p := range l.publishers {
		s.from[p.name] = p.sent()
	}
	l.subscribers[name] = s
	return s
}

// Replica registers a replica's contents, which must include every message ever sent to address. A name may be reused
// for a later check.
func (l *Ledger) Replica(name, address string) *Subscriber {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := &Subscriber{name: name, address: address, from: map[string]int{}, until: map[string]int{}, seen: map[string][]bool{}, acked: map[string]bool{}}
	for i := 0; l.subscribers[name] != nil; i++ {
		name = s.name + "#" + strconv.Itoa(i)
	}
	l.subscribers[name] = s
	return s
}

// End records that the subscription is being removed, so later messages need not be delivered.
func (l *Ledger) End(s *Subscriber) {
	l.mu.Lock()
	defer l.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ended = true
	for _, p := range l.publishers {
		s.until[p.name] = p.sent()
	}
}

// expected returns the range of p's messages that the subscription must receive.
func (s *Subscriber) expected(p *Publisher) (from, until int) {
	if s.ended {
		return s.from[p.name], s.until[p.name]
	}
	return s.from[p.name], p.sent()
}

func (p *Publisher) sent() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.outcomes)
}

// Received records a delivery. Call it in order of arrival.
func (s *Subscriber) Received(d Delivery) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.acked[d.ID] {
		s.deliveredAfterAck = append(s.deliveredAfterAck, d.ID)
	}
	s.deliveries = append(s.deliveries, d)
	name, number, _ := strings.Cut(d.ID, "/")
	n, err := strconv.Atoi(number)
	if err != nil || n < 0 {
		return // Verify reports the invalid ID
	}
	if seen := s.seen[name]; n >= len(seen) {
		s.seen[name] = append(seen, make([]bool, n+1-len(seen))...)
	}
	s.seen[name][n] = true
}

// Got returns the number of distinct messages that s has received from a publisher.
func (l *Ledger) Got(s *Subscriber, publisher string) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := 0
	for _, seen := range s.seen[publisher] {
		if seen {
			n++
		}
	}
	return n
}

// AckCommitted records that the server has settled an acknowledgement in receiver settle mode second. Any later
// delivery of the message is a violation, even with MayRepeat.
func (s *Subscriber) AckCommitted(id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.acked[id] = true
}

// Outstanding counts the accepted messages that s has not received, including dropped ones, and the messages without an
// outcome.
func (l *Ledger) Outstanding(s *Subscriber) (missing, pending int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, p := range l.publishers {
		if p.address != s.address {
			continue
		}
		from, until := s.expected(p)
		seen := s.seen[name]
		p.mu.Lock()
		for n := from; n < until; n++ {
			switch {
			case p.outcomes[n] == Pending:
				pending++
			case p.outcomes[n] == Accepted && (n >= len(seen) || !seen[n]):
				missing++
			}
		}
		p.mu.Unlock()
	}
	return missing, pending
}

// AddGap records a reported gap of the given number of messages.
func (s *Subscriber) AddGap(messages int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.dropped += messages
}

// SetGapTotal records the reported total of dropped messages.
func (s *Subscriber) SetGapTotal(messages int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.dropped = max(s.dropped, messages)
}

// SetPartitionLoss records the reported upper bound of messages that partitioned routers did not store.
func (s *Subscriber) SetPartitionLoss(messages int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.partitionLoss = max(s.partitionLoss, messages)
}

// MayLoseToPartition declares that the publisher's router was partitioned when the subscription was created. Until
// EndPartition its messages may be missing, up to the number passed to SetPartitionLoss.
func (s *Subscriber) MayLoseToPartition(publisher string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.partitioned == nil {
		s.partitioned = map[string]int{}
	}
	s.partitioned[publisher] = math.MaxInt
}

// EndPartition declares that all routers are connected again, so later messages must be delivered.
func (l *Ledger) EndPartition(s *Subscriber) {
	l.mu.Lock()
	defer l.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	for name := range s.partitioned {
		s.partitioned[name] = l.publishers[name].sent()
	}
}

// MayRepeat allows redeliveries that are flagged as such. Without it, any second delivery is a violation.
func (s *Subscriber) MayRepeat() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mayRepeat = true
}

// MayReorder allows any order, as for the consumers of a queue.
func (s *Subscriber) MayReorder() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mayReorder = true
}

// MayMiss allows any message to be missing, as for a direct receiver.
func (s *Subscriber) MayMiss() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mayMiss = true
}

// MayDrop declares that a limit or an operator drops messages, so reported gaps excuse missing ones. Without it they do
// not, or a node could hide a loss by reporting it.
func (s *Subscriber) MayDrop() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mayDrop = true
}

// Exact declares that the server is never in doubt about a delivery, so a first delivery must not be flagged as a
// redelivery.
func (s *Subscriber) Exact() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.exact = true
}

// ReportedLoss returns the number of messages reported as dropped or lost to partitions.
func (s *Subscriber) ReportedLoss() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.dropped + s.partitionLoss
}

// Len returns the number of deliveries so far.
func (s *Subscriber) Len() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.deliveries)
}
