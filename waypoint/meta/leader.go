package meta

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// Leader is what one node does for meta while its replica leads group 0. It exists on every node and sleeps until then;
// everything that it knows while it leads is a reign: made anew from what is applied when a turn of leadership begins, thrown
// away when it ends. So nothing is ever built upon what another leader may have undone.
type Leader struct {
	cfg   Config
	met   *metrics
	steps steps

	mu      sync.Mutex
	present *reign
}

// steps times the work of the current leader, for Busy.
type steps struct{ iteration, command rpc.Stopwatch }

// Busy returns the age of the oldest unfinished step: an iteration of the loop or a command in flight. It never blocks.
func (l *Leader) Busy() time.Duration {
	return max(l.steps.iteration.Elapsed(), l.steps.command.Elapsed())
}

// NewLeader makes a Leader. Run it.
func NewLeader(cfg Config) (*Leader, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	l := &Leader{cfg: cfg}
	met, err := newMetrics(cfg.Registerer, cfg.Machine)
	if err != nil {
		return nil, err
	}
	l.met = met
	return l, nil
}

// Run follows the leadership of the group until ctx is done. Then, or when the leadership ends, all that was asked is
// answered as unavailable, and every goroutine has ended.
func (l *Leader) Run(ctx context.Context) error {
	stop := l.cfg.Group.Watch(l.follow)
	select {
	case <-l.cfg.Machine.Seeded():
		l.compare()
		<-ctx.Done()
	case <-ctx.Done():
	}
	stop()
	l.follow(raft.Leadership{})
	l.met.close()
	return ctx.Err()
}

// compare says loudly in what this node's configuration is another than the cluster's state, whoever leads. What is in force is the cluster's. A
// configuration that says nothing of addresses contradicts nothing.
func (l *Leader) compare() {
	policy, _ := l.cfg.Machine.Policy()
	own := &l.cfg.Seed.Policy
	if keys := policyDifferences(own, policy); len(keys) > 0 && len(policyDifferences(own, new(rpc.Policy))) > 0 {
		l.cfg.Logger.Warn("what this node's configuration says of addresses (policies, limits) is not what is in force in the cluster, and is ignored; apply it, or take it out", "differences", keys)
	}
	slots := l.cfg.Machine.Slots()
	if n := slices.Max(slots[:]); n != l.cfg.Seed.Shards {
		l.cfg.Logger.Warn("this node is configured for another number of shards than the cluster was made with, and that is ignored",
			"configured", l.cfg.Seed.Shards, "in-force", n)
	}
}

// follow ends the reign of an old turn and begins that of a new one. A turn may end without the leadership: then the
// same node begins again like a new leader, because it no longer knows what of its last commands has been applied.
func (l *Leader) follow(now raft.Leadership) {
	l.mu.Lock()
	r := l.present
	l.mu.Unlock()
	if r != nil {
		if now.Leader && now.Turn == r.turn {
			return
		}
		r.end()
		r = nil
	}
	if now.Leader {
		r = newReign(l.cfg, l.met, &l.steps, now)
		r.begin()
	}
	l.mu.Lock()
	l.present = r
	l.mu.Unlock()
}
