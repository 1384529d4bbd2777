package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"path/filepath"
	"slices"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint"
)

// Recovery rebuilds a cluster that has lost its quorum for good. It makes the data directory of a surviving node, which must not
// be running, the only voter of a new cluster. Call Preview, then Run. To include the data of other surviving members, first
// call Export on each of them, and pass the files in Imports.
type Recovery struct {
	Config  *config.Config
	Log     *slog.Logger
	Fatal   func(string, error) // ends the process and must not return
	Imports []*ShardFile        // the exports of the other surviving members
	// Progress reports the bytes processed by a step, such as "verifying", out of an estimated total. Applying reports how many
	// Raft log entries have been applied.
	Progress func(step string, done, total int64)
	Applying func(done, total uint64)
}

// RecoveryPreview is the outcome that a recovery would have.
type RecoveryPreview struct {
	raft.Assessment // Assessment.Replicas has an entry for every Raft group
	// Report is the result of a trial recovery in memory. It is nil if any group must be taken from Recovery.Imports: Preview
	// then skips the trial, because the imported groups may not fit in memory.
	Report      *waypoint.RecoveryReport
	ImportBytes int64 // the uncompressed size of the groups to import

	identity storage.Identity
}

// Preview verifies the data directory and the imports, and contacts the other members. Unless groups must be imported, it also
// performs a trial recovery in memory. It changes nothing on disk.
func (r Recovery) Preview(ctx context.Context) (p RecoveryPreview, err error) {
	dialer := &Node{cfg: r.Config, log: r.Log, resolver: newResolver(r.Log)}
	defer dialer.resolver.close()
	if err := dialer.loadNodeCerts(); err != nil {
		return p, err
	}
	store, err := r.openReadOnly(ctx)
	if err != nil {
		return p, err
	}
	defer func() { err = errors.Join(err, store.Close()) }()
	p.identity = store.Identity()
	if err := r.verify(ctx, store); err != nil {
		return p, err
	}
	var inventories []raft.Inventory
	for _, f := range r.Imports {
		if err := f.verify(ctx, r.Progress); err != nil {
			return p, err
		}
		inventories = append(inventories, f.header.Export.Inventory)
	}
	cfg := r.config(store)
	groups, err := waypoint.RecoveryGroups(cfg)
	if err != nil {
		return p, err
	}
	rc := raft.Config{Store: store, Peers: cfg.Peers, Dial: dialer.dialRaft, Fatal: r.Fatal}
	if p.Assessment, err = raft.Assess(ctx, rc, groups, inventories); err != nil {
		return p, r.explain(err)
	}
	if slices.ContainsFunc(p.Replicas, func(a raft.ReplicaAssessment) bool { return a.Source > 0 }) {
		err = r.measureImports(store, &p)
		return p, err
	}
	cfg.AllowDataLoss = p.missing()
	report, err := waypoint.Recover(ctx, cfg)
	p.Report = &report
	return p, err
}

// measureImports sets p.ImportBytes. If the imports do not fit on the disk, measureImports also sets p.RefusalReason.
func (r Recovery) measureImports(store *storage.Store, p *RecoveryPreview) error {
	var freed int64 // the size of the local copies that the imports replace
	for _, a := range p.Replicas {
		if a.Source == 0 {
			continue
		}
		p.ImportBytes += r.Imports[a.Source-1].sizes[a.Group]
		state, err := store.State(a.Group)
		if err != nil {
			return err
		}
		_, size, err := state.DiskUsage()
		if err != nil {
			return err
		}
		freed += size
	}
	if err := storage.CheckImport(storageConfig(r.Config, r.Log, r.Fatal), max(p.ImportBytes-freed, 0)); err != nil && p.RefusalReason == "" {
		p.RefusalReason = fmt.Sprintf("%v; %s", err, spaceRemedy)
	}
	return nil
}

// missing returns the groups that have no undamaged copy.
func (p RecoveryPreview) missing() (groups []uint32) {
	for _, a := range p.Replicas {
		if a.LastIndex == 0 || a.Damage != nil {
			groups = append(groups, a.Group)
		}
	}
	return groups
}

// Run performs the recovery that p describes. The data of the groups that p shows as absent or damaged is lost, so the caller
// must first get the operator's consent.
func (r Recovery) Run(ctx context.Context, p RecoveryPreview) (report waypoint.RecoveryReport, err error) {
	if p.Damaged { // Silence the logger, which would only report the damage that the preview has already shown.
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
	// The preview marked the damaged Raft logs only in memory, and opening the store does not find all damage, so scan again.
	if p.Damaged {
		if err := r.verify(ctx, store); err != nil {
			return report, err
		}
	}
	// A recovery disables all broker rules. Discard the node's cached policy, in which the rules are still enabled, so that the
	// node does not start with that policy.
	if err := waypoint.DiscardCache(r.Config.Data); err != nil {
		return report, err
	}
	cfg := r.config(store)
	cfg.AllowDataLoss = p.missing()
	imported := r.counter("importing", p.ImportBytes)
	for _, f := range r.Imports {
		cfg.Imports = append(cfg.Imports, f.importInto(store, imported))
	}
	if report, err = waypoint.Recover(ctx, cfg); err != nil {
		err = fmt.Errorf("the recovery has not finished: %w; run the command again before you start the node", WithRemedy(err))
	}
	return report, err
}

func (r Recovery) config(store *storage.Store) waypoint.RecoveryConfig {
	return waypoint.RecoveryConfig{
		Store: store, Peers: Peers(r.Config),
		Progress: r.Applying, Clock: storage.Now, Logger: r.Log, Fatal: r.Fatal,
		Shards: uint32(r.Config.Cluster.Shards), Policy: r.Config.InitialPolicy(),
	}
}

// openReadOnly opens the directory so that all changes stay in memory.
func (r Recovery) openReadOnly(ctx context.Context) (*storage.Store, error) {
	sc := storageConfig(r.Config, slog.New(slog.DiscardHandler), r.Fatal) // no logging, because the command reports any damage
	sc.DryRun = true
	// Disable the timeout that closes an unused storage.Export. Recovery.Export may be blocked on a slow pipe, and in a dry run
	// an open export pins no disk space.
	sc.ExportIdle = math.MaxInt64
	var err error
	if sc.Dir, err = filepath.Abs(sc.Dir); err != nil {
		return nil, err
	}
	return openOffline(ctx, r.Config, sc)
}

func (r Recovery) verify(ctx context.Context, store *storage.Store) error {
	if err := store.Verify(ctx, func(done, total int64) { r.Progress("verifying", done, total) }); err != nil {
		return fmt.Errorf("verify %s: %w", r.Config.Data, err)
	}
	return nil
}

// counter returns a function that adds bytes to a step's running total, and reports the total to r.Progress.
func (r Recovery) counter(step string, total int64) func(bytes int) {
	var done int64
	return func(bytes int) {
		done += int64(bytes)
		r.Progress(step, done, total)
	}
}

func (r Recovery) explain(err error) error {
	if errors.Is(err, raft.ErrNoData) {
		return fmt.Errorf("%s: %w; run this command on a node that has its data, with that node's --config, "+
			"or use `posthouse backup restore`", r.Config.Data, err)
	}
	return err
}
