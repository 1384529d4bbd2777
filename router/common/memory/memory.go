// Package memory divides the setting `memory` into the budgets of a node (G7). No other package takes a fraction of it.
//
// The budgets of an edge, or of a router without replicas, add up to at most the setting. Those of a member add up to 1.45
// times a setting of 1 GiB. That is deliberate. The program, Messages, Connections, Subscriptions and Dispatch alone take 1,000
// of its 1,024 MiB. So a sum that fits would cut the capacity of every member by a third, for the sake of the rare one
// that fills all of its budgets at once. test/e2e/isolation checks that a member stays within the setting under attack.
//
// One pool for everything was rejected. Consumers free the memory that publishers wait for, so they need their own. And
// a node must hold the subscriptions and addresses that other nodes have admitted, however full it is.
//
// A test generates deploy/docs/reference/memory.md from this table, with the sums.
package memory

const (
	mib     = 1 << 20
	program = 80 * mib
)

// Standard is the default of the setting on a small machine. The documented defaults of other bounds apply to it.
const Standard = 1 << 30

// Budgets are the bounds of one node in bytes, each for all shards together.
//
// The tag `from` names the smallest kind of node that has the budget: edge, router or member.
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

// Divide returns the budgets of a node with total bytes of memory, which must be at least 192 MiB. A node may come to lead
// every shard of its cluster. The upper limits are the sizes beyond which more memory does not help.
func Divide(total int64, shardCount int) Budgets {
	// scale takes a budget's MiB on nodes with 256 MiB and with 1 GiB, and continues that line to total.
	scale := func(small, standard float64) int64 {
		return int64(small*mib + (standard-small)*float64(total-256*mib)/(1024-256))
	}
	shards := int64(shardCount)
	b := Budgets{
		Program:     program,
		Messages:    scale(66, 354),
		Connections: max(scale(41, 346), 30*mib), // 1 GiB fits the default number of connections, or of links
		Buffers:     scale(10, 48),
		Addresses:   max(scale(22, 96), 16*mib), // 1 GiB fits an address for each link of three nodes

		Deliveries: scale(6, 42),
		Windows:    min(scale(5.5, 29), shards*8*mib),
		Payloads:   min(scale(2.5, 15), shards*8*mib),
		Uploads:    2 * mib,

		Subscriptions: scale(26, 102),
		Dispatch:      scale(22, 118),
		Publishes:     scale(55, 85), // 48 MiB of it are for transactions that were sent before a leader throttled them
		Deduplication: scale(3, 15),
		Sites:         min(scale(11, 59), shards*32*mib), // one command may have to delete a shard's whole part
		Recent:        min(scale(5.5, 29), shards*16*mib),
		Reads:         min(scale(5.5, 29), shards*16*mib),
		// Meta has a log too. A follower with room for fewer than three commands reads them back from disk to apply them.
		Log:       (shards + 1) * clamp(scale(1, 4), 1*mib, 4*mib),
		Memtables: 16 * mib, // larger ones take memory, and store no faster
		Blocks:    clamp(scale(1, 4), 2*mib, 16*mib),
	}
	// Large nodes serve fleets, whose subscriptions are many and mostly idle. With this, one user can have 50,000 in 4 GiB.
	forFleets := max(total-Standard, 0) / 32
	b.Subscriptions += forFleets
	b.Dispatch -= forFleets
	// A user whose credit is withdrawn may still get a window and one message from each shard. That must leave room for
	// the others.
	inTransit := b.Windows + shards*mib
	b.Deliveries = max(b.Deliveries, min(inTransit*3/2, scale(22, 118)))
	return b
}

// HeapLimit returns the runtime's soft memory limit. The rest of total is for the program's resident text, about 40 MiB,
// and a margin by which the collector may miss its limit.
func HeapLimit(total int64) int64 { return total - max(total/8, 56*mib) }

// Garbage returns the most garbage that a node with a small live heap accumulates between two collections. It is not a
// budget, because it gives way at HeapLimit.
//
// More has not been faster: it saves collections, but payloads are then copied into memory that is new or has left the
// CPU's caches. A node with a larger live heap, such as one that serves a fleet, may have as much garbage as that.
func Garbage(total int64) int64 {
	const useful = 32 * mib
	affordable := (total - program) / 8
	return min(useful, affordable)
}

// MaxClients returns the default bounds on client connections and on links: 10,000 and 50,000 for each GiB of total.
//
// On a small node, they are what fits beside the program. An idle connection takes a fifth of its part, or more with TLS.
// A link to a queue or a durable subscription takes a third of its part.
func MaxClients(total int64) (connections, links int) {
	bound := func(perGiB, bytesEach int64) int {
		return int(min(max(total, Standard)/mib*perGiB/1024, (total-program)/bytesEach))
	}
	return bound(10_000, 96<<10), bound(50_000, 18<<10)
}

func clamp(size, lower, upper int64) int64 { return min(max(size, lower), upper) }
