package storeclient

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

const (
	// maxParked bounds a parkedSet.
	maxParked = 128 << 10
	// parkedPerRecord is how many positions take about recordBytes.
	parkedPerRecord = 16
)

// parkedSet holds the positions that the consumer declared undeliverable here, so that a new leader can be told. It may
// include messages that have been settled or dropped since.
//
// When it is full, it forgets the half that was added first. A new leader then offers those messages to the link once more.
type parkedSet struct {
	recent, earlier map[uint64]struct{} // each has at most half of maxParked
	charged         int                 // in records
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

// charge brings the user's charge for the set up to date.
func (p *parkedSet) charge(account *recordAccount) {
	records := (len(p.recent) + len(p.earlier)) / parkedPerRecord
	if records != p.charged {
		account.add(int64(records - p.charged))
		p.charged = records
	}
}

// undeliverable excludes oversized messages: a new leader offers each once more, and so learns why it waits.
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
