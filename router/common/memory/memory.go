// Package memory divides a node's `memory` setting into budgets, so that memory use is bounded (G7). No other package derives a
// fraction of the setting.
//
// There are three kinds of node: edge routers, interior routers without replicas, and members, which are interior routers that
// also hold replicas of the store. For the first two, the budgets add up to at most the setting. The budgets of a member are
// deliberately overcommitted: with a setting of 1 GiB, the sum is 1.45 GiB. The five budgets Program, Messages, Connections,
// Subscriptions and Dispatch alone take 1,000 of the 1,024 MiB. Making the sum fit would cut the capacity of every member by a
// third, for the sake of the rare member that fills all budgets at once. test/e2e/isolation checks that a member stays within the
// setting under attack.
//
// A single pool for everything was rejected, for two reasons:
//
//   - Publishers could fill the pool. Consumers would then have no memory to receive messages, which is what frees the pool.
//   - Even a node whose pool is full must hold the subscriptions and addresses that other nodes have admitted.
//
// A test generates deploy/docs/reference/memory.md, including the sums, from [Budgets] and [Divide].
package memory

const (
	mib     = 1 << 20
	program = 80 * mib
)

// Standard is the default of the `memory` setting on a small machine. The documented defaults of other bounds assume this value.
const Standard = 1 << 30

// Budgets holds the memory bounds of one node in bytes. Each budget covers all shards together.
//
// The struct tag `from` says which nodes have the budget: "edge" means all nodes, "router" means interior routers including
// members, and "member" means only members.
type Budgets struct {
	Program     int64 `from:"edge" doc:"the program itself, without any load"`
	Messages    int64 `from:"edge" doc:"messages that are arriving, waiting to be stored, or waiting for a receiver"`
	Connections int64 `from:"edge" doc:"connections, sessions, links and open transactions"`
	Buffers     int64 `from:"edge" doc:"partly received AMQP frames, and outgoing data that clients have not read yet"`
	Addresses   int64 `from:"edge" doc:"the addresses and patterns that non-durable receivers use, anywhere in the network"`

	Deliveries int64 `from:"router" doc:"stored messages that have reached this node and are waiting to be sent to its consumers"`
	Windows    int64 `from:"router" doc:"stored messages that are in transit from the shard leaders to this node"`
	Payloads   int64 `from:"router" doc:"a cache of delivered messages, so that a shard sends a message only once for many subscriptions"`
	Uploads    int64 `from:"router" doc:"parts of large published messages that are waiting to be sent to the shards"`

	Subscriptions int64 `from:"member" doc:"durable subscriptions and queues, without their messages"`
	Dispatch      int64 `from:"member" doc:"the state of messages that are in flight, dropped, or skipped for now (such as delayed ones)"`
	Publishes     int64 `from:"member" doc:"published messages that are waiting to be stored by the shards that this node leads"`
	Deduplication int64 `from:"member" doc:"the IDs of recently published messages, which are used to detect duplicates"`
	Sites         int64 `from:"member" doc:"a record of the messages that other clusters have forwarded, which is used to detect duplicates"`
	Recent        int64 `from:"member" doc:"a cache of the newest stored messages"`
	Reads         int64 `from:"member" doc:"stored messages that have been read from disk in advance of their delivery"`
	Log           int64 `from:"member" doc:"a cache of the newest Raft entries"`
	Memtables     int64 `from:"member" doc:"the embedded database's write buffers"`
	Blocks        int64 `from:"member" doc:"a cache of the embedded database's files"`
}

// Divide returns the budgets of a node that has total bytes of memory, at least 192 MiB. The budgets suffice even if the node
// leads all shardCount shards of the cluster. Some budgets stop growing at a size beyond which more memory does not help.
func Divide(total int64, shardCount int) Budgets {
	// scale returns a budget in bytes, given the budget's size in MiB on a node with 256 MiB and on a node with 1 GiB. Other
	// totals are interpolated or extrapolated linearly. For example, scale(66, 354) is 162 MiB on a node with 512 MiB.
	scale := func(small, standard float64) int64 {
		return int64(small*mib + (standard-small)*float64(total-256*mib)/(1024-256))
	}
	shards := int64(shardCount)
	b := Budgets{
		Program:     program,
		Messages:    scale(66, 354),
		Connections: max(scale(41, 346), 30*mib), // With 1 GiB, this fits either 10,000 connections or 50,000 links, the defaults.
		Buffers:     scale(10, 48),
		Addresses:   max(scale(22, 96), 16*mib), // With 1 GiB, this fits three nodes whose links each use a different address.

		Deliveries: scale(6, 42),
		Windows:    min(scale(5.5, 29), shards*8*mib),
		Payloads:   min(scale(2.5, 15), shards*8*mib),
		// One publisher can use half of Uploads. With 4 MiB, the parts for the next command arrive while a command commits.
		Uploads: clamp(scale(2, 4), 2*mib, 4*mib),

		Subscriptions: scale(26, 102),
		Dispatch:      scale(22, 118),
		// 48 MiB of this is for transactions that are already in transit when a leader throttles their publishers.
		Publishes:     scale(55, 85),
		Deduplication: scale(3, 15),
		// Sites is capped at 32 MiB per shard, because a single Raft command may have to delete all of a shard's records of
		// forwarded messages.
		Sites:  min(scale(11, 59), shards*32*mib),
		Recent: min(scale(5.5, 29), shards*16*mib),
		Reads:  min(scale(5.5, 29), shards*16*mib),
		// There is one cache for each shard, and one for the meta group. A cache should hold at least three commands, because a
		// follower otherwise has to read commands back from disk to apply them.
		Log:       (shards + 1) * clamp(scale(1, 4), 1*mib, 4*mib),
		Memtables: 16 * mib, // larger memtables use more memory without making writes faster
		Blocks:    clamp(scale(1, 4), 2*mib, 16*mib),
	}
	// Shift memory from Dispatch to Subscriptions on large nodes, because they serve fleets of devices with many mostly idle
	// subscriptions. With 4 GiB, one user can then have 50,000 subscriptions.
	forFleets := max(total-Standard, 0) / 32
	b.Subscriptions += forFleets
	b.Dispatch -= forFleets
	// Deliveries must have room for stored messages that are already in transit when this node withdraws a user's credit. That
	// can be the whole Windows budget, plus one more message (counted as 1 MiB) from each shard. Add half as much again, to leave
	// room for the other users.
	inTransit := b.Windows + shards*mib
	b.Deliveries = max(b.Deliveries, min(inTransit*3/2, scale(22, 118)))
	return b
}

// HeapLimit returns the Go runtime's soft memory limit for a node with total bytes of memory. The rest of total is for the
// program's resident code, about 40 MiB, and for a margin by which the garbage collector may overshoot the limit.
func HeapLimit(total int64) int64 { return total - max(total/8, 56*mib) }

// Garbage returns how many bytes of garbage a node with a small live heap may accumulate between two collections. A node with a
// larger live heap may accumulate as much as that heap. Garbage is not a budget, because the runtime collects earlier when the
// heap approaches HeapLimit.
//
// Allowing more garbage has not proved faster. There are fewer collections, but payloads are then copied into memory that is not
// in the CPU's caches.
func Garbage(total int64) int64 {
	const useful = 32 * mib
	affordable := (total - program) / 8
	return min(useful, affordable)
}

// MaxClients returns the default bounds on client connections and on links. With a total of 1 GiB or more, the bounds are 10,000
// connections and 50,000 links for each GiB.
//
// A smaller node gets as many as fit in total minus the Program budget, at 96 KiB per connection and 18 KiB per link, but no more
// than a node with 1 GiB. For example, 256 MiB allows 1,877 connections and 10,012 links. These sizes leave a margin: an idle
// connection uses a fifth of the 96 KiB (more with TLS), and a link to a queue or a durable subscription uses a third of the 18
// KiB.
func MaxClients(total int64) (connections, links int) {
	bound := func(perGiB, bytesEach int64) int {
		return int(min(max(total, Standard)/mib*perGiB/1024, (total-program)/bytesEach))
	}
	return bound(10_000, 96<<10), bound(50_000, 18<<10)
}

func clamp(size, lower, upper int64) int64 { return min(max(size, lower), upper) }
