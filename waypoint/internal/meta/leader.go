package meta

import (
	"context"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
)

// Leader runs the controller, which serves the requests of routers and operators, whenever this node's replica leads the meta
// group (Raft group 0). Every replica has a Leader, including the followers.
type Leader struct {
	cfg     Config
	metrics *metrics
	loop    *loop.Loop
}

// NewLeader returns a Leader. The caller must call Run, which releases the Leader's resources on return.
func NewLeader(cfg Config) (*Leader, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	metrics := newMetrics(cfg.Registerer, cfg.Machine)
	begin := func(e *loop.Epoch) loop.State { return newController(cfg, metrics, e) }
	l := &Leader{cfg, metrics, loop.New(loop.Config{Raft: cfg.Group, Begin: begin, TestHook: cfg.TestHook})}
	if err := metrics.register(l.boundGauges()); err != nil {
		l.loop.Close()
		return nil, err
	}
	return l, nil
}

// Busy returns how long the oldest unfinished work has been running: an iteration of the loop, or a Raft command in flight. It
// never blocks.
func (l *Leader) Busy() time.Duration { return l.loop.Busy() }

// Run follows the group's leadership until ctx is done. When Run returns, every pending request has failed as unavailable and all
// goroutines have exited.
func (l *Leader) Run(ctx context.Context) error {
	stop := l.cfg.Group.Watch(l.loop.Lead)
	select {
	case <-l.cfg.Machine.Seeded():
		l.warnIfConfigDiffers()
		<-ctx.Done()
	case <-ctx.Done():
	}
	stop()
	l.loop.Close()
	l.metrics.close()
	return ctx.Err()
}

// warnIfConfigDiffers logs where this node's configured policy differs from the cluster's policy, which takes precedence. Nothing
// is logged if the configuration has no policy settings.
func (l *Leader) warnIfConfigDiffers() {
	policy, _ := l.cfg.Machine.Policy()
	own := &l.cfg.Seed.Policy
	if keys := policyDifferences(own, policy); len(keys) > 0 && len(policyDifferences(own, new(model.Policy))) > 0 {
		l.cfg.Logger.Warn("ignoring this node's policies, which differ from the cluster's; "+
			"apply them with posthouse apply, or remove them from the configuration", "differences", keys)
	}
}
