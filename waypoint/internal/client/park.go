package client

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/model"
)

// maxParked bounds subscription.parked regardless of max-in-flight. A leader parks at most twice max-in-flight.
const maxParked = 64 << 10

// undeliverable excludes oversized messages: a new leader offers each once more, and so learns why it waits.
func undeliverable(d *delivery) bool {
	return d.outcome != nil && d.outcome.State == rpc.Modified &&
		d.outcome.Flags&(rpc.FlagUndeliverable|rpc.FlagOversized) == rpc.FlagUndeliverable
}

// park remembers a delivery that was undeliverable on this link. Beyond the bound it forgets the oldest, which limits
// also drop first.
func (s *subscription) park(d *delivery) {
	if !undeliverable(d) || s.phase >= deleting {
		return
	}
	if i, found := slices.BinarySearch(s.parked, d.seq); !found {
		s.parked = slices.Insert(s.parked, i, d.seq)
	}
	limit := uint64(maxParked)
	if n := model.Bound(s.state.Limits.MaxInFlight); n > 0 {
		limit = min(limit, 2*max(n, 1))
	}
	if ended := len(s.parked) - int(limit); ended > 0 {
		s.parked = slices.Delete(s.parked, 0, ended)
	}
}

// unpark forgets a parked position, because its message has been delivered again.
func (s *subscription) unpark(seq uint64) {
	if i, found := slices.BinarySearch(s.parked, seq); found {
		s.parked = slices.Delete(s.parked, i, i+1)
	}
}

// parkedPositions returns the positions that a new leader must not send to this link.
func (s *subscription) parkedPositions() []uint64 {
	list := slices.Clone(s.parked)
	for _, d := range s.unsent {
		if undeliverable(d) {
			list = append(list, d.seq)
		}
	}
	slices.Sort(list)
	return slices.Compact(list)
}
