package raft

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/tick"
)

// A wrong wall clock must not make messages expire early. So each Raft group has a replicated clock, called elapsed time, which
// never goes back or jumps. The group's timeline records the jumps of the wall clock relative to elapsed time. This file
// maintains both; see package clustertime for the model.
//
// Each replica estimates elapsed time as the time of the last applied command plus the monotonic time since then. The estimate is
// a lower bound, and is too low after a restart, so replicas that have applied the same commands adopt each other's highest
// estimate. Elapsed time therefore survives leader changes and rolling restarts, even if an idle group writes nothing.
//
// The leader stamps commands with its estimate, and compares the estimate every reportInterval with the quorum's wall clock,
// which is the time that a majority of the voters agree on. A difference of up to clustertime.Tolerance (1 s) is drift, and the
// leader just corrects the estimate. A larger difference is a jump, which the leader replicates as a new timeline in a log entry
// called a clock entry. The jump is pending until it has lasted for ClockJumpDelay, and only then takes effect. Meanwhile the
// leader repeats the entry to record how much time has elapsed, so that a restart of all nodes does not restart the wait.
//
// For example, after an outage of three hours, the new leader records a pending jump of three hours. With the default
// ClockJumpDelay, an idle group then writes a clock entry every 10 s, and the jump takes effect after 5 minutes.

// timelineKey is the state key of the group's timeline, which is stored as JSON.
var timelineKey = []byte{0, 1}

const (
	// checkpointsPerDelay is the number of clock entries that an idle group writes per ClockJumpDelay while a jump is pending.
	checkpointsPerDelay = 30

	// maxClockRoundTrip is the longest round trip of a status request that still gives a usable clock reading.
	maxClockRoundTrip = clustertime.Tolerance * time.Millisecond / 2
)

// elapsedClock is a replica's estimate of the group's elapsed time, in milliseconds.
type elapsedClock struct {
	mu      sync.Mutex
	pos     position  // identifies the last applied command, and holds its time
	base    int64     // the estimate when it was last set or corrected
	since   time.Time // when base was set, on the monotonic clock
	floor   int64     // the estimate never falls below this
	leading bool      // this replica stamps commands, and so ignores other replicas' estimates
}

func (c *elapsedClock) nowLocked() int64 {
	return max(c.floor, c.base+time.Since(c.since).Milliseconds())
}

func (c *elapsedClock) setLocked(t int64) { c.base, c.since, c.floor = t, time.Now(), t }

func (c *elapsedClock) now() int64 { return c.report().Time }

func (c *elapsedClock) report() membership.ElapsedReport {
	c.mu.Lock()
	defer c.mu.Unlock()
	return membership.ElapsedReport{Term: c.pos.term, N: c.pos.n, Time: c.nowLocked()}
}

// applied resets a follower's estimate to the time of the command just applied. The estimate can go back: while the quorum was
// down, this replica may have kept counting, whereas the group recorded the outage as a jump.
func (c *elapsedClock) applied(pos position) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.pos = pos
	if !c.leading {
		c.setLocked(pos.clock)
	}
}

// adopt switches to another replica's estimate if that estimate is higher and is based on the same command.
func (c *elapsedClock) adopt(r membership.ElapsedReport) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.leading && r.Term == c.pos.term && r.N == c.pos.n && r.Time > c.nowLocked() {
		c.setLocked(r.Time)
	}
}

// lead makes this replica the source of elapsed time. It returns the time of the last command; all later commands get a higher
// time. If the group has no commands yet, elapsed time starts at wall, the wall-clock time in Unix milliseconds.
func (c *elapsedClock) lead(wall int64) (last int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leading = true
	if c.pos.term == 0 {
		c.setLocked(max(wall, 1))
	} else {
		c.setLocked(max(c.nowLocked(), c.pos.clock+1))
	}
	return c.pos.clock
}

func (c *elapsedClock) follow() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leading = false
}

// slew corrects drift by ms milliseconds. A negative correction stops the clock for that long, so that time never goes back.
func (c *elapsedClock) slew(ms int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.setLocked(c.nowLocked())
	c.base += ms
}

// groupClock keeps a group's elapsed time and timeline, and detects clock jumps while this replica leads.
type groupClock struct {
	group    *Group
	elapsed  elapsedClock
	timeline atomic.Pointer[clustertime.Timeline] // the timeline of the last applied clock entry
	writing  atomic.Bool                          // a clock entry is in flight
	// opening is set at the start of an epoch (a period of leadership by this replica), until any downtime before the epoch has
	// been recorded as a jump. Meanwhile Group.announce hides the epoch, so that the leader does not treat messages that expired
	// during the downtime as fresh.
	opening atomic.Bool

	mu     sync.Mutex // serializes check
	epoch  uint64     // the epoch that the next two fields belong to
	agreed int64      // the latest elapsed time at which the wall clocks matched the timeline
	// watching is set once a check in this epoch has found no new jump, which means that any downtime before the epoch has been
	// recorded. A later jump is then a real change of the wall clocks, and is marked as clustertime.Jump.Observed.
	watching bool
}

// Now returns the group's elapsed time in milliseconds. On the leader it is the time that a command proposed now would
// carry. Use Timeline to compute ages and wall-clock times from it.
func (g *Group) Now() int64 { return g.clock.elapsed.now() }

// Timeline returns the clock jumps that this replica has applied.
func (g *Group) Timeline() *clustertime.Timeline { return g.clock.timeline.Load() }

// beginEpoch starts a leadership epoch. If there was downtime, a clock entry records the downtime before any other command of the
// epoch.
func (c *groupClock) beginEpoch(term, n uint64) (epoch uint64) {
	wall, _, ok := c.group.quorumWall()
	if !ok {
		wall = c.group.cfg.Clock().UnixMilli()
	}
	c.mu.Lock()
	c.opening.Store(true)
	c.agreed = c.elapsed.lead(wall)
	c.watching = false
	c.epoch = c.group.proposer.beginEpoch(term, n)
	epoch = c.epoch
	c.mu.Unlock()
	c.check()
	if !c.writing.Load() {
		c.opening.Store(false) // If a clock entry is in flight, its completion clears c.opening instead.
	}
	return epoch
}

// check compares the quorum's wall clock with the timeline, and corrects drift, records a jump or confirms a pending jump. It
// does nothing unless this replica leads.
func (c *groupClock) check() {
	c.mu.Lock()
	defer c.mu.Unlock()
	g := c.group
	// While a clock entry is in flight, the applied timeline is outdated and would show the same jump again.
	if c.epoch == 0 || c.epoch != g.proposer.currentEpoch() || c.writing.Load() {
		return
	}
	// This goroutine can be paused while reading the wall clocks, and the pause must not look like a jump. So read elapsed time
	// both before and after.
	before := g.Now()
	reached, notPassed, ok := g.quorumWall()
	if !ok {
		return
	}
	now := g.Now()
	timeline := g.Timeline()
	// Compute the skew: how far the quorum's wall clock is ahead of the time that the timeline predicts. If the voters' clocks
	// disagree, only a range is known; see quorumRange. From that range, pick the value closest to ExpirySkew, which is 0 unless
	// the clocks have recently jumped back. A minority of wrong clocks can then neither cause a jump nor keep a forward jump
	// pending.
	skew := min(max(timeline.Skew(reached, now), timeline.ExpirySkew()), timeline.Skew(notPassed, before))
	// Only the part of the skew that the pending jumps do not explain is new.
	jump := skew - timeline.PendingSize()
	if max(jump, -jump) > clustertime.Tolerance {
		roster, _ := g.node.Roster()
		observed := c.watching && roster.FeatureLevel >= storage.ObservedJumpsLevel
		next := timeline.WithJump(clustertime.Jump{After: c.agreed, Size: jump, Seen: now, Observed: observed})
		g.logJump(slog.LevelWarn, "wall clock jumped or the group had no leader; expiry ignores a jump until it has lasted for the delay",
			jump, "pending", millis(next.PendingSize()), "delay", g.cfg.ClockJumpDelay)
		c.write(next, nil)
		return
	}
	c.watching = true
	if jump != 0 {
		// A difference within the tolerance is drift, and needs no entry.
		c.elapsed.slew(jump)
	}
	// The next jump will be recorded as having happened after c.agreed (Jump.After). Advance c.agreed only while the voters'
	// clocks agree. If they disagree, some clocks may already have jumped.
	if notPassed-reached <= clustertime.Tolerance {
		c.agreed = now
	}
	if next := timeline.Confirm(now - g.cfg.ClockJumpDelay.Milliseconds()); next != timeline {
		g.logJump(slog.LevelInfo, "wall clock jump has lasted and takes effect", timeline.PendingSize()-next.PendingSize(),
			"expiry_clock_step", millis(next.Offset+next.ExpirySkew()-timeline.Offset-timeline.ExpirySkew()))
		c.write(next, nil)
	} else if !timeline.Settled() && c.unrecorded() >= g.cfg.ClockJumpDelay/checkpointsPerDelay {
		// Record elapsed time, so that a restart of all nodes does not restart the wait for confirmation.
		c.write(timeline, nil)
	}
}

// unrecorded returns the elapsed time since the last command, which a restart of all nodes would treat as downtime.
func (c *groupClock) unrecorded() time.Duration {
	_, pos, _ := c.group.fsm.current()
	return millis(c.group.Now() - pos.clock)
}

// write proposes a clock entry. If done is not nil, write closes done when the proposal completes. A failed proposal needs no
// retry here, because a later check finds the same difference again. c.mu must be held.
func (c *groupClock) write(timeline *clustertime.Timeline, done chan<- struct{}) {
	data, _ := json.Marshal(timeline) // integers only: cannot fail
	finish := func(any, error) {
		c.writing.Store(false)
		if c.opening.Swap(false) {
			tick.Wake(c.group.leading.epochChanged)
		}
		if done != nil {
			close(done)
		}
	}
	c.writing.Store(true)
	if err := c.group.proposer.enqueue(&proposal{epoch: c.epoch, data: data, kind: entryClock, done: finish}); err != nil {
		finish(nil, err)
	}
}

// checkpoint records elapsed time before the leader of an idle group stops. It waits at most a heartbeat timeout.
func (c *groupClock) checkpoint(ctx context.Context) {
	done := make(chan struct{})
	c.mu.Lock()
	if c.writing.Load() || c.unrecorded() <= millis(clustertime.Tolerance) {
		// No checkpoint is needed. Either the entry in flight records the time, or the unrecorded time is so short that the next
		// leader corrects it as drift.
		close(done)
	} else {
		c.write(c.group.Timeline(), done) // refused at once on a follower
	}
	c.mu.Unlock()
	select {
	case <-done:
	case <-ctx.Done():
	case <-time.After(c.group.cfg.HeartbeatTimeout):
	}
}

func millis(ms int64) time.Duration { return time.Duration(ms) * time.Millisecond }

// quorumWall applies quorumRange to the wall clocks of the group's live voters.
func (g *Group) quorumWall() (reached, notPassed int64, ok bool) {
	var clocks []int64
	voters := 0
	own := g.cfg.Clock().UnixMilli()
	for _, m := range g.Members() {
		if !m.Voter {
			continue
		}
		voters++
		if m.Self {
			clocks = append(clocks, own)
		} else if clock, ok := g.node.peerClock(m, own); ok {
			clocks = append(clocks, clock)
		}
	}
	return quorumRange(clocks, voters)
}

// quorumRange bounds the true time, assuming that a quorum of the clocks is right. It returns the latest time that a quorum has
// reached, and the earliest time that a quorum has not passed. With three voters, the clocks 100, 105 and 900 give 105 and 105,
// but 100 and 900 alone give 100 and 900. quorumRange sorts clocks, and returns false without a quorum.
func quorumRange(clocks []int64, voters int) (reached, notPassed int64, ok bool) {
	quorum := voters/2 + 1
	if len(clocks) < quorum {
		return 0, 0, false
	}
	slices.Sort(clocks)
	return clocks[len(clocks)-quorum], clocks[quorum-1], true
}

// peerClock estimates a live member's wall clock from the member's last status. own is this node's wall clock. Both times are in
// Unix milliseconds.
func (n *Node) peerClock(m Member, own int64) (int64, bool) {
	p := n.peers.Get(m.Node)
	if p.Last == nil || p.Last.Self != membership.DirectoryOf(m.Replica) {
		return 0, false
	}
	// The peer read its clock at an unknown point in the round trip, so only a range is known. Take the value closest to this
	// node's clock. The midpoint would be wrong if latency is asymmetric, and correcting that error as drift would make delays
	// end early. The extra millisecond allows for rounding.
	earliest := p.Last.Clock + time.Since(p.Received).Milliseconds()
	latest := p.Last.Clock + time.Since(p.Requested).Milliseconds() + 1
	isUsable := p.Live && p.Received.Sub(p.Requested) <= maxClockRoundTrip
	return min(max(own, earliest), latest), isUsable
}

// adoptElapsed offers the estimates in a peer's status to this node's replicas.
func (n *Node) adoptElapsed(s *membership.NodeStatus) {
	if s.Membership.Formation != n.record().Membership.Formation {
		return
	}
	for _, gs := range s.Groups {
		if g := n.group(gs.ID); g != nil {
			g.clock.elapsed.adopt(gs.Elapsed)
		}
	}
}

// awaitClocks waits until the wall clocks of a quorum are known, at most for a heartbeat timeout.
func (g *Group) awaitClocks(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, g.cfg.HeartbeatTimeout)
	defer cancel()
	g.node.peers.Await(ctx, func() bool {
		_, _, ok := g.quorumWall()
		return ok
	})
}

// logJump logs a clock jump, given in milliseconds. It lowers the level to debug if another group has just logged the same
// message, or if the jump is forward and under 10 s. An ordinary failover can cause such a small jump, because elapsed time
// stands still during an election.
func (g *Group) logJump(level slog.Level, msg string, jump int64, args ...any) {
	if jump > 0 && millis(jump) < 10*time.Second {
		level = slog.LevelDebug
	} else if !g.node.logLimiter.Allow(fmt.Sprint(msg, jump > 0), logRepeatInterval) {
		level = slog.LevelDebug
	}
	g.logger.Log(context.Background(), level, msg, append([]any{"jump", millis(jump)}, args...)...)
}
