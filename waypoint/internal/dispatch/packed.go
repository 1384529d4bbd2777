package dispatch

import (
	"encoding/binary"

	"github.com/tidwall/btree"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A held address (forwarding.go) can have millions of messages, whose entries would use up the memory that the other
// addresses need. So only its first messages have entries. The scan packs the others into a queue, at about ten bytes
// each, and they get their entries as their turn comes near.
//
// A drop does not search the queues. A message that has left the backlog is discarded when it reaches the front.
//
// Forgetting the messages would take no memory at all. But the scan would have to read the backlog again for each
// address that continues, and all the time while a full backlog drops its oldest messages.

const (
	// unpackedPerAddress is how many waiting messages of an address have entries, and so how many one read can fetch.
	unpackedPerAddress = 32

	packedFields     = 8
	maxPackedMessage = packedFields * binary.MaxVarintLen64
	packedBlockSize  = 1024

	// Approximate heap sizes.
	packedBlockBytes = packedBlockSize + 48
	packedQueueBytes = 256
)

// packedMessage is a Message without its Address, which the group knows, and its Group, which an exclusive cursor ignores.
type packedMessage [packedFields]uint64

func pack(m *Message) packedMessage {
	return packedMessage{
		m.Seq, m.Before.Messages, m.Before.Bytes, m.After.Bytes - m.Before.Bytes,
		uint64(m.Time), uint64(m.Due), uint64(m.Expiry.TTL), uint64(m.Expiry.Until),
	}
}

func (p *packedMessage) seq() uint64 { return p[0] }

func (p *packedMessage) unpack(address uint64) Message {
	before := shard.Totals{Messages: p[1], Bytes: p[2]}
	return Message{
		Seq: p[0], Before: before, After: before.Add(shard.Totals{Messages: 1, Bytes: p[3]}),
		Time: int64(p[4]), Due: int64(p[5]), Expiry: shard.Expiry{TTL: uint32(p[6]), Until: int64(p[7])}, Address: address,
	}
}

// packedQueue has the packed messages of one address, in order. It is never empty.
type packedQueue struct {
	front, back packedMessage
	// blocks has the messages after front. Each field is a varint of its difference from the previous message's.
	blocks [][]byte
}

// packedSet owns the packed queues of a cursor. A queue counts as one member of its group.
type packedSet struct {
	queues   map[*group]*packedQueue
	wanted   btree.Map[uint64, *group] // the groups that need their front message, by its seq
	messages int
	blocks   int
}

func (s *packedSet) bytes() int64 {
	return int64(len(s.queues))*packedQueueBytes + int64(s.blocks)*packedBlockBytes
}

// takes reports whether the next message of g is to be packed. g may be nil.
func (s *packedSet) takes(g *group) bool {
	if g == nil {
		return false
	}
	return g.waiting >= unpackedPerAddress || s.queues[g] != nil
}

func (s *packedSet) push(g *group, m *Message) {
	s.messages++
	next := pack(m)
	q := s.queues[g]
	if q == nil {
		if s.queues == nil {
			s.queues = map[*group]*packedQueue{}
		}
		s.queues[g] = &packedQueue{front: next, back: next}
		g.members++
		return
	}
	last := len(q.blocks) - 1
	if last < 0 || cap(q.blocks[last])-len(q.blocks[last]) < maxPackedMessage {
		q.blocks = append(q.blocks, make([]byte, 0, packedBlockSize))
		s.blocks++
		last++
	}
	for i := range next {
		q.blocks[last] = binary.AppendVarint(q.blocks[last], int64(next[i]-q.back[i]))
	}
	q.back = next
}

// pop removes the front message of g. The caller must refresh the group.
func (s *packedSet) pop(g *group, groups *groupTable) {
	s.messages--
	q := s.queues[g]
	s.wanted.Delete(q.front.seq())
	if len(q.blocks) == 0 {
		delete(s.queues, g)
		groups.release(g)
		return
	}
	for i := range q.front {
		difference, n := binary.Varint(q.blocks[0])
		q.front[i] += uint64(difference)
		q.blocks[0] = q.blocks[0][n:]
	}
	if len(q.blocks[0]) == 0 {
		q.blocks[0] = nil
		q.blocks = q.blocks[1:]
		s.blocks--
	}
}

// update notes whether g needs its front message, and reports whether that precedes first, its oldest waiting entry.
// first may be nil. It can be the later one if it was delayed or tracked, because such a message always has an entry.
func (s *packedSet) update(g *group, first *Entry) (precedes bool) {
	q := s.queues[g]
	if q == nil {
		return false
	}
	precedes = first == nil || q.front.seq() < first.Seq
	if precedes || g.waiting < unpackedPerAddress {
		s.wanted.Set(q.front.seq(), g)
	}
	return precedes
}

// clear forgets all packed messages. It returns the position before the oldest, or next if that is earlier.
func (s *packedSet) clear(next shard.Position, groups *groupTable) shard.Position {
	for g, q := range s.queues {
		if m := q.front.unpack(g.hash); m.Seq <= next.Seq {
			next = shard.Position{Seq: m.Seq - 1, Totals: m.Before}
		}
		groups.release(g)
	}
	*s = packedSet{}
	return next
}

// unpackNext gives the oldest packed message that is wanted an entry, and reports whether it has done anything.
func (c *Cursor) unpackNext() bool {
	_, g, ok := c.packed.wanted.Min()
	if !ok {
		return false
	}
	m := c.packed.queues[g].front.unpack(g.hash)
	if history := c.backlog.History(&m); !history.Settled && c.table.find(m.Seq) == nil {
		// Once it is sent, it may leave a settled range. As in hasMemory, only the oldest message needs no memory for that.
		if !c.mayGrow && c.table.hasBefore(m.Seq) {
			return false
		}
		c.putBack(c.newEntry(&m, &history))
	}
	c.packed.pop(g, &c.groups)
	c.refresh(g)
	return true
}
