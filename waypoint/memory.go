package waypoint

import (
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// shares is how the memory of a node's waypoint is divided, in bytes.
type shares struct {
	publishes int64 // wait at all leaders of the node: from half of it on publishers have less credit, above it they are refused
	lane      int64 // ... or are on their way from this node's router to one shard
	uploads   int64 // of large ones, the parts that no shard has kept yet
	held      int64 // deliveries that the router's consumers don't have yet
	heldByOne int64 // ... of one link
	window    int64 // deliveries on their way from one shard
	known     int64 // what one shard remembers of messages that may come again
	hot       int64 // newest messages that the leader of one shard has at hand
	reads     int64 // what it has read ahead from disk
}

// divide gives each its share. A node may come to lead all shards, so what is for one shard is a part of what is for all; more than
// the most named here is of no use to it.
func divide(memory int64, shards uint32) shares {
	eighth := memory / 8
	each := eighth / int64(shards)
	s := shares{publishes: 3*eighth - eighth/2, held: 2 * eighth, known: each / 2, window: min(each, 8<<20), hot: min(each, 16<<20), reads: min(each, 16<<20)}
	s.uploads = min(max(eighth/2, 1<<20), 2<<20)
	s.held -= s.uploads
	s.heldByOne = min(s.held/8, 4<<20)
	// All lanes of a small cluster's routers fit: publishers lose credit here before they are refused there.
	s.lane = min(max(s.publishes/12, rpc.MaxInlineBytes), 16<<20)
	return s
}

// knownMessages is how many messages of one producer fit, whose window is said to be that long: one page of it more is remembered.
func (s *shares) knownMessages() uint64 { return uint64(s.known / shard.DedupBytes(1) * 8 / 9) }
