package ledger

import (
	"cmp"
	"fmt"
	"slices"
	"sort"
	"strconv"
	"strings"
)

// Result summarizes a Ledger.
type Result struct {
	Sent, Accepted, Refused, Unknown int      // over all publishers
	Delivered                        int      // distinct messages, summed over subscribers
	UnknownDelivered                 int      // delivered although the outcome was unknown
	Repeated                         int      // redeliveries
	Dropped                          int      // messages reported as dropped
	ReportedPartitionLoss            int      // reported upper bound of the loss to partitions
	Missing                          int      // accepted but not delivered, for any reason
	PartitionLoss                    int      // the part of Missing that a partition explains
	Violations                       []string // one line for each broken guarantee
}

// OK reports whether there are no violations.
func (v *Result) OK() bool { return len(v.Violations) == 0 }

func (v *Result) String() string {
	s := fmt.Sprintf("sent %d, accepted %d, refused %d, unknown %d (delivered %d); delivered %d, repeated %d, dropped %d, lost to partitions %d (reported %d)",
		v.Sent, v.Accepted, v.Refused, v.Unknown, v.UnknownDelivered, v.Delivered, v.Repeated, v.Dropped, v.PartitionLoss, v.ReportedPartitionLoss)
	const maxLines = 20
	for i, f := range v.Violations {
		if i == maxLines {
			return s + fmt.Sprintf("\n  and %d more violations", len(v.Violations)-maxLines)
		}
		s += "\n  " + f
	}
	return s
}

func (v *Result) violation(format string, args ...any) {
	v.Violations = append(v.Violations, fmt.Sprintf(format, args...))
}

// Verify checks all records. Call it after publishers and subscribers have stopped.
func (l *Ledger) Verify() *Result {
	l.mu.Lock()
	defer l.mu.Unlock()
	v := &Result{}
	for _, name := range sorted(l.publishers) {
		counts := l.publishers[name].Counts()
		for o, n := range counts {
			v.Sent += n
			switch o {
			case Accepted:
				v.Accepted += n
			case Refused:
				v.Refused += n
			default:
				v.Unknown += n
			}
		}
	}
	for _, name := range sorted(l.subscribers) {
		l.verifySubscriber(v, l.subscribers[name])
	}
	return v
}

func sorted[T any](m map[string]T) []string {
	keys := make([]string, 0, len(m))
	for k := range m {
		keys = append(keys, k)
	}
	sort.Strings(keys)
	return keys
}

func (l *Ledger) verifySubscriber(v *Result, s *Subscriber) {
	s.mu.Lock()
	defer s.mu.Unlock()
	seen := map[string][]bool{} // publisher -> number -> delivered
	last := map[string]int{}    // by publisher: the highest number so far
	for _, d := range s.inOrder() {
		p, n := l.parse(d.ID)
		switch {
		case p == nil:
			v.violation("%s: received %q, which was never sent", s.name, d.ID)
			continue
		case p.address != s.address:
			v.violation("%s: received %q, which was sent to %s, not to %s", s.name, d.ID, p.address, s.address)
			continue
		case p.outcome(n) == Refused:
			v.violation("%s: received %s, which was refused", s.name, d.ID)
		}
		numbers := seen[p.name]
		if numbers == nil {
			numbers = make([]bool, p.sent())
			seen[p.name], last[p.name] = numbers, -1
		}
		if numbers[n] {
			s.verifyRepeat(v, d)
			continue
		}
		numbers[n] = true
		v.Delivered++
		if s.exact && d.Redelivered {
			v.violation("%s: the first delivery of %s is flagged as a redelivery", s.name, d.ID)
		}
		if o := p.outcome(n); o == Unknown || o == Pending {
			v.UnknownDelivered++
		}
		if n < last[p.name] && !s.mayReorder {
			v.violation("%s: %s came after %s/%d: out of order", s.name, d.ID, p.name, last[p.name])
		}
		last[p.name] = max(last[p.name], n)
	}
	for _, id := range s.deliveredAfterAck {
		v.violation("%s: %s was delivered again after its acknowledgement was committed", s.name, id)
	}
	v.Dropped += s.dropped
	v.ReportedPartitionLoss += s.partitionLoss
	l.verifyMissing(v, s, seen)
}

// inOrder returns the deliveries sorted by link. When a link is stolen, the old one's reader may record its last
// deliveries after the new one's first.
func (s *Subscriber) inOrder() []Delivery {
	list := slices.Clone(s.deliveries)
	slices.SortStableFunc(list, func(a, b Delivery) int { return cmp.Compare(a.Link, b.Link) })
	return list
}

func (s *Subscriber) verifyRepeat(v *Result, d Delivery) {
	v.Repeated++
	switch {
	case !s.mayRepeat:
		v.violation("%s: %s was delivered twice (delivery-count %d, first-acquirer %t)", s.name, d.ID, d.Count, !d.Redelivered)
	case !d.Redelivered && d.Count == 0:
		v.violation("%s: %s was delivered again without a redelivery flag", s.name, d.ID)
	}
}

// verifyMissing compares the missing messages with the reported gaps. A gap may be larger, because it can include
// messages with an unknown outcome or in flight, but never smaller.
func (l *Ledger) verifyMissing(v *Result, s *Subscriber, seen map[string][]bool) {
	var missing []string
	partitionLoss := 0
	for _, name := range sorted(l.publishers) {
		p := l.publishers[name]
		if p.address != s.address {
			continue
		}
		from, until := s.expected(p)
		for n := from; n < until; n++ {
			switch {
			case p.outcome(n) != Accepted || (seen[name] != nil && seen[name][n]):
			case n < s.partitioned[name]:
				partitionLoss++
			default:
				missing = append(missing, name+"/"+strconv.Itoa(n))
			}
		}
	}
	v.Missing += len(missing) + partitionLoss
	v.PartitionLoss += partitionLoss
	if partitionLoss > s.partitionLoss {
		v.violation("%s: %d messages were lost to a partition, but at most %d were reported", s.name, partitionLoss, s.partitionLoss)
	}
	excused := 0
	if s.mayDrop {
		excused = s.dropped
	}
	if len(missing) > excused && !s.mayMiss {
		v.violation("%s: LOST %d accepted messages (%d missing, %d reported), among them %s", s.name,
			len(missing)-excused, len(missing), s.dropped, strings.Join(missing[:min(5, len(missing))], ", "))
	}
}

func (l *Ledger) parse(id string) (*Publisher, int) {
	name, number, ok := strings.Cut(id, "/")
	p := l.publishers[name]
	n, err := strconv.Atoi(number)
	if !ok || p == nil || err != nil || n < 0 || n >= p.sent() {
		return nil, 0
	}
	return p, n
}

func (p *Publisher) outcome(n int) Outcome {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.outcomes[n]
}
