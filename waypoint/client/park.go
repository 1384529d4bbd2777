package client

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// maxParked bounds what is remembered of a link's undeliverable messages whatever its max-in-flight; a leader keeps no more than twice
// that out of order.
const maxParked = 64 << 10

// undeliverable excludes oversized messages: a new leader offers each once more, and so learns why it waits.
func undeliverable(d *delivery) bool {
	return d.outcome != nil && d.outcome.State == rpc.Modified &&
		d.outcome.Flags&(rpc.FlagUndeliverable|rpc.FlagOversized) == rpc.FlagUndeliverable
}

// park remembers a delivery that the leader keeps for another link. Of too many the oldest are forgotten: limits give these up first.
func (s *Subscription) park(d *delivery) {
	if !undeliverable(d) || s.phase >= removing {
		return
	}
	if i, is := slices.BinarySearch(s.parked, d.seq); !is {
		s.parked = slices.Insert(s.parked, i, d.seq)
	}
	most := uint64(maxParked)
	if n := model.Bound(s.state.Limits.MaxInFlight); n > 0 {
		most = min(most, 2*max(n, 1))
	}
	if over := len(s.parked) - int(most); over > 0 {
		s.parked = slices.Delete(s.parked, 0, over)
	}
}

// unpark forgets it: the message has come again.
func (s *Subscription) unpark(seq uint64) {
	if i, is := slices.BinarySearch(s.parked, seq); is {
		s.parked = slices.Delete(s.parked, i, i+1)
	}
}

// parkedHere lists what a new leader must not send to this link.
func (s *Subscription) parkedHere() []uint64 {
	list := slices.Clone(s.parked)
	for _, d := range s.unsent {
		if undeliverable(d) {
			list = append(list, d.seq)
		}
	}
	slices.Sort(list)
	return slices.Compact(list)
}
