package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/backup"
)

// spaceRemedy explains a lack of space during a restore or a recovery.
const spaceRemedy = "this node must hold all shards at first, even with cluster.replicas; free some space on the volume, or enlarge it"

// CheckRestore returns an error if a backup with the given header and uncompressed size cannot be restored into the node's
// data directory. It writes nothing.
func CheckRestore(cfg *config.Config, h backup.Header, dataBytes int64) error {
	if h.Export != nil {
		return backup.ErrShardExport
	}
	if err := h.CheckFeatureLevel(); err != nil {
		return err
	}
	if int(h.Shards) != cfg.Cluster.Shards {
		return fmt.Errorf("cluster.shards is %d, but the backup has %d; set it to %[2]d on every node of the new cluster",
			cfg.Cluster.Shards, h.Shards)
	}
	switch err := storage.CheckRestore(storageConfig(cfg, slog.New(slog.DiscardHandler), nil), dataBytes); {
	case errors.Is(err, storage.ErrNotEmpty):
		return fmt.Errorf("%w; a restore never overwrites data: stop the node if it is running, and move the directory away", err)
	case errors.Is(err, storage.ErrNoSpace):
		return fmt.Errorf("%w; %s", err, spaceRemedy)
	case err != nil:
		return dataError(cfg, err)
	}
	return nil
}

// CheckPeersEmpty returns an error if another node in cluster.nodes is running with data, because a restored node could then not
// form a cluster. Nodes that are stopped or unreachable cannot be checked.
func CheckPeersEmpty(ctx context.Context, cfg *config.Config, log *slog.Logger) error {
	if len(cfg.Cluster.Nodes) < 2 {
		return nil
	}
	dialer := &Node{cfg: cfg, log: log, resolver: newResolver(log)}
	defer dialer.resolver.close()
	if err := dialer.loadNodeCerts(); err != nil {
		return err
	}
	if names := raft.OccupiedPeers(ctx, cfg.Cluster.ID, cfg.Node, Peers(cfg), dialer.dialRaft); len(names) > 0 {
		return fmt.Errorf("other nodes are running with data: %s; if only this node has lost its disk, do not restore: start it "+
			"with an empty data directory, and it copies their data (without a quorum, see `posthouse cluster recover --help`); "+
			"to discard their data and return to the backup, stop them and move their data directories away first",
			strings.Join(names, ", "))
	}
	return context.Cause(ctx)
}

// Restore fills the node's empty data directory from a backup, and makes the node the first member of a new cluster. The caller
// should have verified the backup. progress is called with the size of each chunk that is read from the backup. If Restore fails,
// the node does not start until a restore has succeeded.
//
// If the process runs as root, Restore first switches to the user who owns the data directory, so that the node can later open
// the restored files.
//
// fatal is called after an unrecoverable error, and must end the process.
func Restore(ctx context.Context, cfg *config.Config, r *backup.Reader, progress func(bytes int), log *slog.Logger,
	fatal func(string, error)) (report waypoint.RecoveryReport, err error) {
	if err := CheckRestore(cfg, r.Header, 0); err != nil {
		return report, err
	}
	sc := storageConfig(cfg, log, fatal)
	sc.Restore = true
	store, err := openOffline(ctx, cfg, sc)
	if err != nil {
		return report, err
	}
	if err = r.Import(ctx, store, progress); err == nil {
		report, err = waypoint.Recover(ctx, waypoint.RecoveryConfig{
			Store: store, Peers: Peers(cfg), Restored: true, Source: r.Header.Formation,
			FeatureLevel: r.Header.FeatureLevel, Clock: storage.Now, Logger: log, Fatal: fatal,
			Shards: r.Header.Shards, Policy: cfg.InitialPolicy(),
		})
	}
	if err == nil {
		err = store.FinishRestore()
	}
	if err != nil {
		err = fmt.Errorf("the restore into %s is incomplete, and must be run again: %w", cfg.Data, err)
	}
	return report, errors.Join(err, store.Close())
}
