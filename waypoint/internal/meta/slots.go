package meta

import "github.com/posthouse/posthouse/waypoint/internal/rpc"

// Slots holds the shard of each address slot.
type Slots [rpc.Slots]uint32

// spreadSlots assigns the slots to shards 1 to n, round-robin.
func spreadSlots(n uint32) []uint32 {
	s := make([]uint32, len(Slots{}))
	for i := range s {
		s[i] = 1 + uint32(i)%n
	}
	return s
}

// Shard returns the shard that stores an address.
func (s *Slots) Shard(address string) uint32 { return s[rpc.Slot(address)] }
