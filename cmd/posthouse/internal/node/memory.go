package node

import (
	"errors"
	"log/slog"
	"math"
	"runtime/debug"

	"github.com/KimMachineGun/automemlimit/memlimit"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router/memory"
)

func budgetsOf(cfg *config.Config) memory.Budgets {
	return memory.Divide(cfg.Memory, cfg.Cluster.Shards)
}

// LimitMemory sets the runtime's soft memory limit for a node with total bytes, unless the environment sets GOMEMLIMIT.
func LimitMemory(total int64) {
	if debug.SetMemoryLimit(-1) == math.MaxInt64 {
		debug.SetMemoryLimit(memory.HeapLimit(total))
	}
}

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
	connections, links := memory.MaxClients(cfg.Memory)
	if !cfg.MaxConnectionsSet && connections < cfg.AMQP.MaxConnections {
		cfg.AMQP.MaxConnections = connections
		log.Info("lowered the default of amqp.max-connections to fit the memory bound", "effective", connections)
	}
	if !cfg.MaxNodeLinksSet && links < cfg.AMQP.MaxNodeLinks {
		cfg.AMQP.MaxNodeLinks = links
		log.Info("lowered the default of amqp.max-node-links to fit the memory bound", "effective", links)
	}
}
