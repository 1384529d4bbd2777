package node

import (
	"errors"
	"log/slog"
	"math"
	"runtime/debug"

	"github.com/KimMachineGun/automemlimit/memlimit"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
)

// The configured memory is divided as follows. An idle node's share comes off first. Of the remainder, three eighths go
// to payloads in the router, and a quarter to messages in the waypoint (waypoint/memory.go). The rest is for connections,
// links, subscriptions, storage, Raft and garbage (gc.go).

// idleMemory is what the program and the runtime use without any load.
const idleMemory = 80 << 20

func routerMemory(memory int64) int64   { return (memory - idleMemory) / 8 * 3 }
func waypointMemory(memory int64) int64 { return (memory - idleMemory) / 4 }

// connectionMemory is for connections, sessions, links and their buffers. A small node can spare only a fifth of its
// memory. A node with 1 GiB must fit the default number of connections, or of links.
func connectionMemory(memory int64) int64 {
	return max(memory/5, min((memory-2*idleMemory)/2, memory/20*9))
}

// gcHeadroom is the most garbage that a node with a small live heap accumulates between two collections. More is not always
// faster: it saves collections, but payloads are then copied into memory that is new or has left the CPU's caches. A node
// with much memory usually has more cores, which allocate faster, so it gets more.
func gcHeadroom(memory int64) int64 {
	useful := min(max(memory/32, 32<<20), 256<<20)
	affordable := (memory - idleMemory) / 8
	return min(useful, affordable)
}

// memtableSize is the size of one memtable. The state database has up to four, and any traffic fills them all
// eventually.
func memtableSize(memory int64) int64 { return min(max(memory/256, 4<<20), 16<<20) }

// blockCacheSize is the size of the state database's block cache.
func blockCacheSize(memory int64) int64 { return min(max(memory/256, 2<<20), 16<<20) }

// entryCacheSize is the size of each group's cache of recent log entries. A follower applies an entry only after it
// has appended the next one, so with room for fewer than three commands it would read them back from disk.
func entryCacheSize(memory int64) int64 { return min(max(memory/256, 1<<20), 4<<20) }

// uncountedMemory is the program's resident text, about 40 MiB, and a margin by which the collector may miss its limit.
const uncountedMemory = 56 << 20

// LimitMemory sets the runtime's soft memory limit, unless the environment sets GOMEMLIMIT. It leaves an eighth of
// memory for what the runtime does not count, and at least uncountedMemory.
func LimitMemory(memory int64) {
	if debug.SetMemoryLimit(-1) == math.MaxInt64 {
		debug.SetMemoryLimit(memory - max(memory/8, uncountedMemory))
	}
}

// memoryPerConnection is how much of the memory bound justifies one client connection. An idle connection's stacks
// and buffers take a fifth of this, or more with TLS.
const memoryPerConnection = 96 << 10

// memoryPerLink is the same for one client link. A link to a queue or a durable subscription takes a third of this.
const memoryPerLink = 18 << 10

// FitMemory lowers the default of cfg.Memory to fit the cgroup's limit and the machine's memory, and the default
// limits on connections and links to fit cfg.Memory. It leaves values that the operator set unchanged, and logs a
// warning if the memory bound does not fit.
func FitMemory(cfg *config.Config, log *slog.Logger) {
	available, source := uint64(math.MaxInt64), ""
	if total, err := memlimit.FromSystem(); err == nil {
		available, source = total, "machine"
	}
	switch limit, err := memlimit.FromCgroup(); {
	case err == nil && limit < available:
		available, source = limit, "cgroup"
	case err != nil && !errors.Is(err, memlimit.ErrNoLimit):
		log.Debug("cannot read the cgroup's memory limit", "error", err)
	}
	fitMemory(cfg, int64(available), source, log)
}

func fitMemory(cfg *config.Config, available int64, source string, log *slog.Logger) {
	limitLog := log.With("limit", config.FormatSize(available), "source", source)
	// The remaining fifth is for what the kernel charges to the cgroup: socket buffers and dirty pages.
	if fits := max(available/5*4, config.MinMemory); !cfg.MemorySet && fits < cfg.Memory {
		cfg.Memory = fits
		limitLog.Info("lowered the default memory bound to fit the limit", "memory", config.FormatSize(cfg.Memory))
	}
	if cfg.Memory > available {
		limitLog.Warn("the memory bound exceeds the limit, so the node may be killed under load; "+
			"raise the limit or lower the memory setting",
			"memory", config.FormatSize(cfg.Memory), "minimum", config.FormatSize(config.MinMemory))
	}
	fits := int((cfg.Memory - idleMemory) / memoryPerConnection)
	if !cfg.MaxConnectionsSet && fits < cfg.AMQP.MaxConnections {
		cfg.AMQP.MaxConnections = fits
		log.Info("lowered the default of amqp.max-connections to fit the memory bound", "effective", fits)
	}
	fits = int((cfg.Memory - idleMemory) / memoryPerLink)
	if !cfg.MaxNodeLinksSet && fits < cfg.AMQP.MaxNodeLinks {
		cfg.AMQP.MaxNodeLinks = fits
		log.Info("lowered the default of amqp.max-node-links to fit the memory bound", "effective", fits)
	}
}

// subscriptionMemory returns the bytes that durable subscriptions and queues may take, without their messages.
func subscriptionMemory(memory int64) uint64 { return uint64(memory / 10) }
