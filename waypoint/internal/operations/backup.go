package operations

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/time/rate"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/backup"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// cutTimeout bounds the attempts to make the cut, which opens an export (a snapshot) of every Raft group at the same instant.
	// Idle exports expire, so the timeout must be short enough that the first is still open when the last is ready.
	cutTimeout = 20 * time.Second
	// backupRate limits how fast a backup reads, in bytes per second before compression. Snapshot transfers have the same limit.
	backupRate = 64 << 20
	// keepAliveInterval is how often a running backup renews its unsent exports, so that they are not closed as idle.
	keepAliveInterval = time.Second
)

// Backups is the state that all backups of a member share. A member runs one backup at a time, which bounds the memory for
// backups to a few chunks.
type Backups struct {
	running     atomic.Bool
	lastSuccess prometheus.Gauge
	failures    prometheus.Counter
}

// NewBackups registers the metrics of backups with reg, which may be nil.
func NewBackups(reg prometheus.Registerer) (*Backups, error) {
	b := &Backups{
		lastSuccess: prometheus.NewGauge(prometheus.GaugeOpts{Name: "posthouse_backup_last_success_timestamp_seconds",
			Help: "Unix time of the last backup that this node has sent completely, or 0 if there was none since it started."}),
		failures: prometheus.NewCounter(prometheus.CounterOpts{Name: "posthouse_backup_failures_total",
			Help: "Backups that this node could not start or did not send completely."}),
	}
	if reg == nil {
		return b, nil
	}
	return b, errors.Join(reg.Register(b.lastSuccess), reg.Register(b.failures))
}

// Backup is a snapshot of the whole cluster at one instant. The snapshot pins disk space, so the caller must call Send promptly.
type Backup struct {
	Header backup.Header

	member  *Member
	log     *slog.Logger
	exports map[uint32]raft.Export // by group; removed once completely sent
	renewed time.Time              // when keepAlive last renewed the exports
}

// Backup takes a snapshot of all groups, which contains everything accepted before the call. Every group must have a quorum.
// version is recorded in the backup's header.
func (a *Admin) Backup(ctx context.Context, version string) (*Backup, error) {
	m := a.cfg.Member
	if m == nil {
		return nil, a.notMemberError(ctx)
	}
	if !m.Backups.running.CompareAndSwap(false, true) {
		return nil, admin.Errorf(admin.ErrLimitExceeded,
			"node %s is already sending a backup; wait for it, or use another member", m.Raft.Name())
	}
	b := &Backup{member: m, log: a.log, Header: backup.Header{
		Cluster: m.Store.Identity().Cluster, Node: m.Raft.Name(), Created: storage.Now().UTC(), Version: version,
		Shards: uint32(len(m.Shards)),
	}}
	cutCtx, cancel := a.readContext(ctx)
	defer cancel()
	cutCtx, cancel = context.WithTimeout(cutCtx, cutTimeout)
	defer cancel()
	var err error
	if b.exports, err = m.Raft.Cut(cutCtx); err != nil {
		problem := ""
		for group := range b.Header.Shards + 1 {
			problem = cmp.Or(problem, a.leaderProblem(ctx, group))
		}
		err = admin.Errorf(admin.ErrUnavailable, "cannot start a backup: %s; it needs a quorum of meta and of every shard, "+
			"and a member that reaches their leaders (see `posthouse cluster status`)", cmp.Or(problem, err.Error()))
		b.end(err)
		return nil, err
	}
	b.describe(a.cfg.Guard)
	return b, nil
}

func (a *Admin) notMemberError(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, electionWait)
	defer cancel()
	cluster, _ := a.nodes.Cluster(ctx) // On an error, the message just omits the members' names.
	var names []string
	for _, m := range cluster.Nodes {
		names = append(names, m.Name)
	}
	hint := ""
	if len(names) > 0 {
		hint = ": " + strings.Join(names, ", ")
	}
	return invalidf("node %s stores no replicas; take the backup from a member of the cluster%s", a.cfg.Node, hint)
}

// describe fills in the rest of b.Header. It must run after raft's Cut has opened the exports. An operator can raise the feature
// level at any time, so a level that was read before the cut could be lower than the level of the exported data.
func (b *Backup) describe(guard *auth.Guard) {
	h := &b.Header
	roster, _ := b.member.Raft.Roster()
	h.FeatureLevel, h.Formation = roster.FeatureLevel, b.member.Raft.Formation()
	if state := guard.State(); state != nil {
		h.Users = len(state.Users)
	}
	for _, e := range b.exports {
		// Meta's export has no summary, so it fails to decode and is skipped.
		var s shardSummary
		if json.Unmarshal(e.Summary(), &s) == nil {
			h.Subscriptions += s.Subscriptions
			h.Messages += s.Messages
			h.MessageBytes += s.MessageBytes
		}
	}
}

// shardSummary is a shard's part of the counts in a backup's header. Members exchange the summary as JSON.
type shardSummary struct {
	Subscriptions          int
	Messages, MessageBytes uint64
}

// SummarizeShard returns a shard's shardSummary as JSON. The summary accompanies the shard's export (see raft.Summarizer), and
// Admin.Backup adds it to the header.
func SummarizeShard(m *shard.Machine) []byte {
	var s shardSummary
	for _, t := range m.Feeds() {
		s.Subscriptions += t.Cursors
		s.Messages += t.Stored.Messages
		s.MessageBytes += t.Stored.Bytes
	}
	summary, _ := json.Marshal(s) // numbers always encode
	return summary
}

// Send writes the backup to out and releases the snapshot. The caller must call Send exactly once, and must bound how long a
// write to out blocks. On failure, Send tries to write the reason at the end of the stream.
//
// A damaged payload terminates the process, as on any other read.
func (b *Backup) Send(ctx context.Context, out io.Writer) (err error) {
	defer func() { b.end(err) }()
	w, err := backup.NewWriter(out, b.Header)
	if err != nil {
		return err
	}
	limiter := rate.NewLimiter(backupRate, backupRate/16)
	for group := range b.Header.Shards + 1 {
		if err := b.sendGroup(ctx, w, limiter, group); err != nil {
			_ = w.Abort(err)
			return err
		}
	}
	return w.Finish()
}

func (b *Backup) sendGroup(ctx context.Context, w *backup.Writer, limiter *rate.Limiter, group uint32) error {
	export := b.exports[group]
	if err := w.Group(group, export.Header()); err != nil {
		return err
	}
	for n, last := uint64(0), false; !last; n++ {
		if err := b.keepAlive(); err != nil {
			return err
		}
		var chunk []byte
		var err error
		if chunk, last, err = export.Chunk(n); err != nil {
			return exportError(group, export, err)
		}
		if err := w.Chunk(chunk); err != nil {
			return err
		}
		if err := limiter.WaitN(ctx, min(len(chunk), limiter.Burst())); err != nil {
			return cmp.Or(context.Cause(ctx), err)
		}
	}
	delete(b.exports, group)
	return export.Close() // frees this group's space early
}

// keepAlive renews the unsent exports, which would otherwise be closed as idle. It runs only between chunks, so a client that
// stops reading does not pin the members' disk space.
func (b *Backup) keepAlive() error {
	if time.Since(b.renewed) < keepAliveInterval {
		return nil
	}
	errs := make([]error, b.Header.Shards+1)
	var wg sync.WaitGroup
	for group, e := range b.exports {
		wg.Go(func() {
			if err := e.KeepAlive(); err != nil {
				errs[group] = exportError(group, e, err)
			}
		})
	}
	wg.Wait()
	b.renewed = time.Now()
	return cmp.Or(errs...)
}

func exportError(group uint32, e raft.Export, err error) error {
	if errors.Is(err, storage.ErrExportGone) {
		return fmt.Errorf("the snapshot of %s on node %s was released because the client paused, the disk is full or the replica "+
			"was replaced; try again", rpc.GroupName(group), e.Node())
	}
	return fmt.Errorf("read %s from node %s: %w; try again", rpc.GroupName(group), e.Node(), err)
}

// end releases the snapshot and records the outcome.
func (b *Backup) end(err error) {
	for _, e := range b.exports {
		err = errors.Join(err, e.Close())
	}
	if err != nil {
		b.member.Backups.failures.Inc()
		b.log.Warn("backup failed", "error", err)
	} else {
		b.member.Backups.lastSuccess.Set(float64(b.Header.Created.Unix()))
		b.log.Info("backup sent", "created", b.Header.Created, "messages", b.Header.Messages)
	}
	b.member.Backups.running.Store(false)
}
