package leader

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/alarm"
	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/metrics"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Leader leads one shard while its replica is the Raft leader. It is safe for concurrent use.
type Leader struct {
	cfg      Config
	log      *slog.Logger
	metrics  *metrics.Metrics
	reader   *message.Reader
	searcher *message.Reader // for the slow searches for high-priority messages; see env.searcher
	rates    inspect.Rates
	// refusing is the set of subscriptions that refuse publishes, a map[uint64]bool. The loop (the leader's main goroutine)
	// stores it periodically, for Rejecting to read on other goroutines.
	refusing  atomic.Value
	loop      *loop.Loop
	closeOnce sync.Once
}

// New starts the Leader of a replica, or returns the error of Config.Validate. The Leader is idle until Lead reports that the
// replica leads. The caller must call Close.
func New(cfg Config) (*Leader, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	l := &Leader{cfg: cfg, log: cfg.Logger.With("shard", cfg.Shard)}
	cfg.DispatchBudget.AddReplica(cfg.Machine)
	l.metrics = metrics.New(metrics.Config{
		Shard: cfg.Shard, Machine: cfg.Machine, Raft: cfg.Raft, Rates: &l.rates, Registerer: cfg.Registerer, Log: l.log,
		DedupBound: newDedupGauge(&cfg), MaxSeries: cfg.MaxSeries, IsDeadLetterAddress: cfg.Mover.IsDeadLetterAddress,
	})
	l.reader = message.NewReader(cfg.Machine, message.ReaderGoroutines, cfg.TestHook)
	l.searcher = message.NewReader(cfg.Machine, 1, cfg.TestHook)
	l.loop = loop.New(loop.Config{
		Raft: cfg.Raft, Begin: l.begin, TestHook: cfg.TestHook,
	})
	return l, nil
}

func (l *Leader) begin(epoch *loop.Epoch) loop.State {
	if n := l.cfg.Machine.UnknownGaps(); n > 0 {
		l.log.Warn("subscriptions may have lost messages in a recovery or restore, and have not acknowledged that gap yet", "subscriptions", n)
	}
	return newLeaderState(&env{
		cfg: &l.cfg, log: l.log, metrics: l.metrics, machine: l.cfg.Machine, reader: l.reader, searcher: l.searcher, rates: &l.rates,
		refusing: &l.refusing, epoch: epoch, inheritedSeq: l.cfg.Machine.LastSeq(), inheritedTime: l.cfg.Raft.Now(),
	})
}

// Lead reports a change of leadership, and never blocks. Pass Lead to raft.Group.Watch.
func (l *Leader) Lead(leadership raft.Leadership) { l.loop.Lead(leadership) }

// NamedSubscription identifies a subscription or queue in a warning.
type NamedSubscription struct {
	ID    uint64
	Name  string
	Owner string // model.QueueOwner for every queue, even for a queue that is bound to an exchange and owned by a user
}

// NameOf identifies the subscription or queue of a cursor.
func NameOf(cur *shard.Cursor) NamedSubscription {
	named := NamedSubscription{ID: cur.Sub, Name: cur.Name, Owner: cur.Owner}
	if cur.BoundQueue != "" {
		named.Owner = model.QueueOwner
	}
	return named
}

// Dropping returns the subscriptions that lose messages (see shard.LimitDropTime). suspended lists those that are full
// and drop every new message. recent lists the others that have dropped a message within inspect.DropPeriod, even if that was
// under an earlier leader.
func (l *Leader) Dropping() (recent, suspended []NamedSubscription) {
	for _, drop := range l.cfg.Machine.LimitDropTimes() {
		isRecent := clustertime.Age(l.cfg.Raft, drop.At) < inspect.DropPeriod.Milliseconds()
		if !isRecent && !drop.Suspended {
			continue
		}
		cur, exists := l.cfg.Machine.Cursor(drop.Sub)
		switch {
		case !exists || !alarm.Reportable(&cur):
		case drop.Suspended:
			suspended = append(suspended, NameOf(&cur))
		default:
			recent = append(recent, NameOf(&cur))
		}
	}
	return recent, suspended
}

// Rejecting returns the subscriptions that reject publishes, because of a limit of their own or because low disk space has stopped
// them. It visits all subscriptions.
func (l *Leader) Rejecting() (atLimit, stopped []NamedSubscription) {
	refusing, _ := l.refusing.Load().(map[uint64]bool)
	// To save building a Cursor for every subscription, skip the subscriptions that are caught up. Their backlogs are empty, and
	// so reject only a publish that exceeds the limits by itself, such as a large transaction. A subscription that is refusing
	// such a publish is listed in Leader.refusing, and is not skipped.
	canSkipIfEmpty := func(sub uint64, _ bool) bool { return !refusing[sub] }
	for cur := range l.cfg.Machine.CursorsExcept(canSkipIfEmpty) {
		if !inspect.IsRejecting(&cur, refusing[cur.Sub]) {
			continue
		}
		if limit, _, _ := cur.NearestSizeLimit(cur.Backlog); limit == model.CauseDisk {
			stopped = append(stopped, NameOf(&cur))
		} else {
			atLimit = append(atLimit, NameOf(&cur))
		}
	}
	return atLimit, stopped
}

// DiskForecast is the argument of SetDiskForecast.
type DiskForecast = inspect.DiskForecast

// SetDiskForecast replaces the forecast from which the leader derives when low disk space will limit each backlog.
func (l *Leader) SetDiskForecast(f *DiskForecast) { l.rates.Disk.Store(f) }

// OmittedBacklogs returns how many non-empty backlogs get no series in the metrics because of Config.MaxSeries.
func (l *Leader) OmittedBacklogs() int { return l.metrics.OmittedBacklogs() }

// Busy returns the age of the oldest unfinished work: an iteration of the loop, a command in flight or a read. Waiting
// for messages, credit or memory does not count. Busy never blocks.
func (l *Leader) Busy() time.Duration { return max(l.loop.Busy(), l.reader.Busy(), l.searcher.Busy()) }

// ReleaseHolders removes unused holders at once. A holder is a router that the shard has recorded as possibly having unsettled
// deliveries. Normally the record stays for holderLinger after the router's last link has detached. ReleaseHolders returns when
// the removal is committed, when the replica does not lead, or when ctx is done.
//
// Call ReleaseHolders before a planned stop. The node's own router stops too, and so cannot report its deliveries to the next
// leader. If the router were still a holder, that leader would withhold all messages that the router might have had, and later
// deliver them out of order and flagged as redelivered.
func (l *Leader) ReleaseHolders(ctx context.Context) {
	const pollInterval = 5 * time.Millisecond
	for {
		finished := make(chan bool, 1)
		l.loop.Do(func(s loop.State) {
			holders := s.(*leaderState).holders
			holders.removeUnused(0)
			finished <- !holders.hasUncommittedLeaves()
		}, func(error) { finished <- true })
		select {
		case ok := <-finished:
			if ok {
				return
			}
			time.Sleep(pollInterval)
		case <-ctx.Done():
			return
		}
	}
}

// Close fails the requests that are waiting and stops all goroutines. Close the Raft group afterwards. Close may be
// called more than once.
func (l *Leader) Close() {
	l.closeOnce.Do(func() {
		l.loop.Close()
		l.reader.Close()
		l.searcher.Close()
		l.cfg.DispatchBudget.RemoveReplica(l.cfg.Machine)
		l.metrics.Close()
	})
}
