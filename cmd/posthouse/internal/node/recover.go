package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint"
)

// Recovery recovers a cluster from the data directory of a node that is not running. Call Preview, then Run.
type Recovery struct {
	Config *config.Config
	Log    *slog.Logger
	Fatal  func(string, error) // ends the process and must not return
	// Verifying receives the bytes of the directory that have been checked, and Applying the log entries applied.
	Verifying func(done, total int64)
	Applying  func(done, total uint64)
}

// RecoveryPreview is the outcome that a recovery would have.
type RecoveryPreview struct {
	raft.Assessment // with a replica for every group
	Report          waypoint.RecoveryReport

	identity storage.Identity
}

// Preview verifies the directory, contacts the other members, and performs the recovery in memory. It changes nothing.
func (r Recovery) Preview(ctx context.Context) (p RecoveryPreview, err error) {
	dialer := &Node{cfg: r.Config, log: r.Log, resolver: newResolver(r.Log)}
	defer dialer.resolver.close()
	if err := dialer.loadNodeCerts(); err != nil {
		return p, err
	}
	sc := storageConfig(r.Config, slog.New(slog.DiscardHandler), r.Fatal) // the preview reports the damage
	sc.DryRun = true
	if sc.Dir, err = filepath.Abs(sc.Dir); err != nil {
		return p, err
	}
	store, err := openOffline(ctx, r.Config, sc)
	if err != nil {
		return p, err
	}
	defer func() { err = errors.Join(err, store.Close()) }()
	p.identity = store.Identity()
	if err := store.Verify(ctx, r.Verifying); err != nil {
		return p, fmt.Errorf("verify %s: %w", r.Config.Data, err)
	}
	p.Assessment, err = raft.Assess(ctx, raft.Config{Store: store, Peers: Peers(r.Config), Dial: dialer.dialRaft, Fatal: r.Fatal})
	if errors.Is(err, raft.ErrNoData) {
		return p, fmt.Errorf("%s: %w; run this command on a node that has its data, with that node's --config, "+
			"or use `posthouse backup restore`", r.Config.Data, err)
	} else if err != nil {
		return p, err
	}
	if p.Report, err = r.recover(ctx, store, true); err != nil {
		return p, err
	}
	for id := range uint32(p.Report.Shards) + 1 {
		if !slices.ContainsFunc(p.Replicas, func(a raft.ReplicaAssessment) bool { return a.Group == id }) {
			p.Replicas = slices.Insert(p.Replicas, int(id), raft.ReplicaAssessment{Group: id})
		}
	}
	return p, nil
}

// Run performs the recovery that p describes, and discards the damaged replicas that it lists.
func (r Recovery) Run(ctx context.Context, p RecoveryPreview) (report waypoint.RecoveryReport, err error) {
	damaged := slices.ContainsFunc(p.Replicas, func(a raft.ReplicaAssessment) bool { return a.Damage != nil })
	if damaged { // the preview has reported it
		r.Log = slog.New(slog.DiscardHandler)
	}
	store, err := OpenStore(ctx, r.Config, r.Log, r.Fatal)
	if err != nil {
		return report, err
	}
	defer func() { err = errors.Join(err, store.Close()) }()
	if id := store.Identity(); id.Replica != p.identity.Replica || id.Epoch != p.identity.Epoch {
		return report, fmt.Errorf("%s has been used since it was checked; run the command again", r.Config.Data)
	}
	if damaged { // Open does not find all damage
		if err := store.Verify(ctx, r.Verifying); err != nil {
			return report, fmt.Errorf("verify %s: %w", r.Config.Data, err)
		}
	}
	// The node would start with its cached policy, in which the broker rules are still enabled.
	if err := waypoint.DiscardCache(r.Config.Data); err != nil {
		return report, err
	}
	if report, err = r.recover(ctx, store, damaged); err != nil {
		err = fmt.Errorf("the recovery has not finished: %w; run the command again before you start the node", WithRemedy(err))
	}
	return report, err
}

func (r Recovery) recover(ctx context.Context, store *storage.Store, discardDamaged bool) (waypoint.RecoveryReport, error) {
	return waypoint.Recover(ctx, waypoint.RecoveryConfig{
		RecoveryConfig: raft.RecoveryConfig{Store: store, Peers: Peers(r.Config), DiscardDamaged: discardDamaged,
			Progress: r.Applying, Clock: storage.Now, Logger: r.Log, Fatal: r.Fatal},
		Shards: uint32(r.Config.Cluster.Shards), Policy: initialPolicy(r.Config),
	})
}
