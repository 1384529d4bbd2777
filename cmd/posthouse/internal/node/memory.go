package node

import (
	"errors"
	"log/slog"
	"math"
	"runtime/debug"

	"github.com/KimMachineGun/automemlimit/memlimit"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router/common/memory"
)

func budgetsOf(cfg *config.Config) memory.Budgets {
	return memory.Divide(cfg.Memory, cfg.Cluster.Shards)
}

// LimitMemory sets the runtime's soft memory limit for a node whose memory bound is total bytes, unless the environment sets
// GOMEMLIMIT.
func LimitMemory(total int64) {
	if debug.SetMemoryLimit(-1) == math.MaxInt64 {
		debug.SetMemoryLimit(memory.HeapLimit(total))
	}
}

// FitMemory adapts the default of cfg.Memory to the machine's memory and the cgroup's limit. It then derives the default limits
// on connections and links from cfg.Memory. Values that the operator has set stay unchanged. FitMemory logs a warning if
// cfg.Memory exceeds the available memory.
func FitMemory(cfg *config.Config, log *slog.Logger) {
	host := hostMemory{available: math.MaxInt64}
	if total, err := memlimit.FromSystem(); err == nil {
		host = hostMemory{machine: int64(total), available: int64(total), source: "machine"}
	}
	switch limit, err := memlimit.FromCgroup(); {
	case err == nil && limit < uint64(host.available):
		host.available = int64(limit)
		host.source = "cgroup"
	case err != nil && !errors.Is(err, memlimit.ErrNoLimit):
		log.Debug("cannot read the cgroup's memory limit", "error", err)
	}
	fitMemory(cfg, host, log)
}

// hostMemory describes the memory of the machine on which a node runs. The sizes are in bytes.
type hostMemory struct {
	machine   int64  // 0 if unknown
	available int64  // the machine's memory or the cgroup's limit, whichever is less
	source    string // where available comes from: "machine" or "cgroup"
}

func fitMemory(cfg *config.Config, host hostMemory, log *slog.Logger) {
	log = log.With("limit", config.FormatSize(host.available), "source", host.source)
	if !cfg.MemorySet {
		const mib = 1 << 20
		wanted := max(cfg.Memory, host.machine/4/mib*mib)
		// Use at most four fifths of the available memory, because the kernel also charges socket buffers and dirty pages to the
		// cgroup.
		fits := max(host.available/5*4, config.MinMemory)
		cfg.Memory = min(wanted, fits)
	}
	if cfg.Memory > host.available {
		log.Warn("the memory bound exceeds the limit, so the node may be killed under load; "+
			"raise the limit or lower the memory setting",
			"memory", config.FormatSize(cfg.Memory), "minimum", config.FormatSize(config.MinMemory))
	}
	connections, links := memory.MaxClients(cfg.Memory)
	if !cfg.MaxConnectionsSet {
		cfg.AMQP.MaxConnections = connections
	}
	if !cfg.MaxNodeLinksSet {
		cfg.AMQP.MaxNodeLinks = links
	}
	if cfg.Memory != memory.Standard {
		log.Info("sized the node", "memory", config.FormatSize(cfg.Memory),
			"max-connections", cfg.AMQP.MaxConnections, "max-node-links", cfg.AMQP.MaxNodeLinks)
	}
}

// expectedConnections returns the number of client connections for which the open file limit must have room; a lower limit causes
// a warning. The number is normally amqp.max-connections. But the default of that setting grows with memory, so unless the
// operator has set it, the number is capped at the default for a node of the standard size (memory.Standard). A large machine
// would otherwise warn about connections that the operator never asked for.
func expectedConnections(cfg *config.Config) int {
	if cfg.MaxConnectionsSet {
		return cfg.AMQP.MaxConnections
	}
	standard, _ := memory.MaxClients(memory.Standard)
	return min(cfg.AMQP.MaxConnections, standard)
}
