package storeclient

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

const (
	// maxParked bounds the number of positions (sequence numbers of messages) in a parkedSet.
	maxParked = 128 << 10
	// parkedPerRecord converts positions into records, the unit in which recordAccount charges a user for memory. A record is the
	// state of one unsettled delivery, and takes about as much memory as this many positions.
	parkedPerRecord = 16
)

// parkedSet remembers, across a change of the shard's leader, which messages a link's consumer does not want again. A message is
// parked when the consumer gives it the outcome modified with undeliverable-here. The link sends the positions of the parked
// messages to each new leader, which then does not offer those messages to the link. The set may include messages that have since
// been settled or dropped.
//
// When the set is full, the older half is evicted, and a new leader offers the evicted messages to the link once more.
type parkedSet struct {
	recent, earlier map[uint64]struct{} // the newer and the older half; each has at most maxParked/2 positions
	charged         int                 // the current charge to the user, in records
}

func (p *parkedSet) add(seq uint64) {
	if len(p.recent) == maxParked/2 {
		p.earlier = p.recent
		p.recent = nil
	}
	if p.recent == nil {
		p.recent = map[uint64]struct{}{}
	}
	p.recent[seq] = struct{}{}
}

// remove forgets a position, because its message has been delivered again.
func (p *parkedSet) remove(seq uint64) {
	delete(p.recent, seq)
	delete(p.earlier, seq)
}

func (p *parkedSet) clear() {
	p.recent = nil
	p.earlier = nil
}

// charge updates the user's charge to match the size of the set.
func (p *parkedSet) charge(account *recordAccount) {
	records := (len(p.recent) + len(p.earlier)) / parkedPerRecord
	if records != p.charged {
		account.add(int64(records - p.charged))
		p.charged = records
	}
}

// undeliverable reports whether the consumer declared d undeliverable-here. A message that was too large for the link has the
// same outcome, but is excluded on purpose. A new leader must offer that message again to learn that its size is the problem.
func undeliverable(d *delivery) bool {
	return d.outcome != nil && d.outcome.State == rpc.Modified &&
		d.outcome.Flags&(rpc.FlagUndeliverable|rpc.FlagOversized) == rpc.FlagUndeliverable
}

// parkedPositions returns the sorted positions that a new leader must not send to this link.
func (s *subscription) parkedPositions() []uint64 {
	list := slices.Collect(maps.Keys(s.deliveries.parked.recent))
	list = slices.AppendSeq(list, maps.Keys(s.deliveries.parked.earlier))
	for _, d := range s.leader.unsent {
		if undeliverable(d) {
			list = append(list, d.seq)
		}
	}
	slices.Sort(list)
	return slices.Compact(list)
}
