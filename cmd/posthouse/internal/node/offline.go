package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
)

// OpenStore opens the data directory of a node that is not running, and creates the directory if necessary. The caller must close
// the store. fatal must end the process, and must not return.
//
// If the process runs as root and the directory belongs to another user, OpenStore first switches the process to that user, so
// that the node can later open every file that is written. Open other files, such as a backup, before calling OpenStore.
func OpenStore(ctx context.Context, cfg *config.Config, log *slog.Logger, fatal func(string, error)) (*storage.Store, error) {
	return openOffline(ctx, cfg, storageConfig(cfg, log, fatal))
}

func openOffline(ctx context.Context, cfg *config.Config, sc storage.Config) (*storage.Store, error) {
	if !cfg.Waypoint {
		return nil, fmt.Errorf("node %s is a router without replicas; run this command on a member of the cluster", cfg.Node)
	}
	if err := becomeOwner(cfg.Data); err != nil {
		return nil, err
	}
	store, err := storage.Open(ctx, sc)
	if errors.Is(err, storage.ErrLocked) {
		return nil, fmt.Errorf("%w; stop node %s first", err, cfg.Node)
	} else if err != nil {
		return nil, dataError(cfg, err)
	}
	return store, nil
}

// storageConfig returns the storage settings that a running node and the offline commands have in common.
func storageConfig(cfg *config.Config, log *slog.Logger, fatal func(string, error)) storage.Config {
	// The store keeps up to this many memtables (write buffers). Any traffic eventually fills them all, so each gets an equal
	// share of the budget.
	const memtables = 4
	budgets := budgetsOf(cfg)
	groups := int64(cfg.Cluster.Shards) + 1 // the shards and meta
	return storage.Config{
		Dir: cfg.Data, Cluster: cfg.Cluster.ID, Node: cfg.Node, Logger: log.With("part", "storage"), Fatal: fatal,
		Reserve: cfg.Disk.Reserve, WarnSpace: cfg.Disk.Warn, LowSpace: cfg.Disk.Low, FullSpace: cfg.Disk.Full,
		StateMemory: budgets.Memtables / memtables, Cache: budgets.Blocks, EntryCache: budgets.Log / groups,
	}
}

// Peers returns the members in cluster.nodes.
func Peers(cfg *config.Config) (peers []raft.Peer) {
	for _, p := range cfg.Cluster.Nodes {
		peers = append(peers, raft.Peer{Name: p.Name, Address: p.Raft, Router: p.Router})
	}
	return peers
}
