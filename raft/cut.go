package raft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/posthouse/posthouse/raft/internal/stream"
	"github.com/posthouse/posthouse/storage"
)

// A consistent cut is the state of all groups at one instant, as a power loss of the whole cluster would leave it.
// Exporting each group on its own is not enough: a message that moves from group A to group B is in neither export if
// B's is taken before the move and A's after it.
//
//  1. The exporting node connects to each group's leader. Nothing is held until all have answered the handshake.
//  2. Each leader holds back new commands, waits for those in flight, and returns the position of the last one.
//  3. The exporter arms each of its replicas to start an export at that position.
//  4. Each leader resumes, and then confirms that its hold did not expire and that a quorum still follows it in the same
//     epoch. So at step 3 each position was its group's last committed command.
//  5. The replicas reach the positions. A lagging exporter delays only this step, during which no leader is held.
//
// A failure in any step discards the attempt. A leader also resumes when the stream breaks, and after maxHold.

const (
	// maxHold bounds how long one attempt delays a group's commands. It is far below the limit for a stalled leader.
	maxHold = time.Second
	// cutRetryInterval is the shortest wait between two attempts.
	cutRetryInterval = 100 * time.Millisecond
	// maxCutDials bounds the handshakes in progress, of which a peer admits only a few.
	maxCutDials = 4
)

var (
	errNoLeader    = errors.New("no leader")
	errHoldExpired = fmt.Errorf("the leaders did not all pause within %v", maxHold)
	errCutPassed   = errors.New("this replica has passed the leader's position")
)

// Cut returns exports of all of this node's groups, by ID, that contain exactly the commands that were committed at one
// instant during the call. The caller must close them.
//
// It needs a leader and a quorum in every group, and delays their commands by about two round trips. It retries until
// ctx ends, and then returns an error that wraps ErrTimeout and describes the last failure.
func (n *Node) Cut(ctx context.Context) (map[uint32]*storage.Export, error) {
	var last error
	for {
		start := time.Now()
		exports, err := tryCut(ctx, n.allGroups())
		if err == nil {
			return exports, nil
		}
		// An attempt that ctx has interrupted says less about the cause than the one before it.
		if last == nil || ctx.Err() == nil {
			last = err
		}
		n.logger.Debug("consistent cut failed", "error", err)
		select {
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: %w", ErrTimeout, last)
		case <-n.ctx.Done():
			return nil, ErrClosed
		// Failing attempts hold the leaders for at most a third of the time.
		case <-time.After(max(cutRetryInterval, 2*min(time.Since(start), maxHold))):
		}
	}
}

// tryCut makes one attempt. Of the steps at the top of this file, connect is 1, hold is 2 and 3, release is 4, and
// await is 5.
func tryCut(ctx context.Context, groups []*Group) (map[uint32]*storage.Export, error) {
	cuts := make([]*groupCut, len(groups))
	for i, g := range groups {
		cuts[i] = &groupCut{group: g, reached: make(chan struct{})}
		defer cuts[i].close()
	}
	// each runs a step for all groups. The first failure ends it for the others.
	each := func(limit int, step func(*groupCut, context.Context) error) error {
		steps, ctx := errgroup.WithContext(ctx)
		steps.SetLimit(limit)
		for _, c := range cuts {
			steps.Go(func() error {
				if err := step(c, ctx); err != nil {
					return fmt.Errorf("group %d: %w", c.group.id, err)
				}
				return nil
			})
		}
		return steps.Wait()
	}
	if err := each(maxCutDials, (*groupCut).connect); err != nil {
		return nil, err
	}
	if err := each(-1, (*groupCut).hold); err != nil {
		return nil, err
	}
	if err := each(-1, (*groupCut).release); err != nil {
		return nil, err
	}
	if err := each(-1, (*groupCut).await); err != nil {
		return nil, err
	}
	if len(groups) > 0 {
		if err := groups[0].state.Flush(ctx); err != nil { // covers all groups
			return nil, err
		}
	}
	exports := map[uint32]*storage.Export{}
	for _, c := range cuts {
		exports[c.group.id] = c.export
		c.export = nil // the caller owns it, so the deferred close must skip it
	}
	return exports, nil
}

// holdResponse answers each of the two requests on a cut stream, hold and release. A request is an empty message.
type holdResponse struct {
	Term, N uint64 // the position of the last command, in the response to hold
	Error   string `json:",omitempty"`
}

// groupCut is the exporter's state for one group during one attempt.
type groupCut struct {
	group  *Group
	conn   net.Conn // to the leader
	target position

	reached chan struct{} // closed by cutPoints once export or err is set
	export  *storage.Export
	err     error
}

func (c *groupCut) connect(ctx context.Context) (err error) {
	g := c.group
	inst := g.instance()
	if s := g.Status(); s.Problem != "" {
		return fmt.Errorf("this node's replica is unusable: %s", s.Problem)
	} else if inst == nil {
		return errNoLeader
	}
	switch _, leader := inst.raft.LeaderWithID(); string(leader) {
	case "":
		return errNoLeader
	case inst.id:
		// This replica leads. A pipe lets it use the same protocol as a remote leader.
		var server net.Conn
		c.conn, server = net.Pipe()
		go g.cuts.serveHold(server)
	default:
		ctx, cancel := context.WithTimeout(ctx, g.cfg.RPCTimeout)
		defer cancel()
		c.conn, err = g.dial(ctx, stream.KindCut, inst.id, string(leader))
	}
	return err
}

func (c *groupCut) hold(ctx context.Context) error {
	r, err := c.call(ctx)
	if err == nil {
		c.target = position{term: r.Term, n: r.N}
		c.group.cuts.arm(c)
	}
	return err
}

func (c *groupCut) release(ctx context.Context) error {
	_, err := c.call(ctx)
	return err
}

// call sends the next request to the leader.
func (c *groupCut) call(ctx context.Context) (r holdResponse, err error) {
	defer context.AfterFunc(ctx, func() { _ = c.conn.Close() })()
	if err := c.conn.SetDeadline(time.Now().Add(maxHold + c.group.cfg.RPCTimeout)); err != nil {
		return r, err
	}
	if err = stream.WriteMessage(c.conn, struct{}{}); err == nil {
		err = stream.ReadMessage(c.conn, &r)
	}
	switch {
	case err != nil:
		return r, fmt.Errorf("no response from the leader: %w", err)
	case r.Error != "":
		return r, errors.New(r.Error)
	}
	return r, nil
}

func (c *groupCut) await(ctx context.Context) error {
	select {
	case <-c.reached:
		return c.err
	case <-ctx.Done():
		return errors.New("this node's replica lags behind the leader")
	}
}

func (c *groupCut) close() {
	c.group.cuts.disarm(c)
	if c.conn != nil {
		_ = c.conn.Close()
	}
	if c.export != nil {
		_ = c.export.Close()
	}
}

// cutPoints is a replica's part in consistent cuts. It starts exports at given positions, and holds the group's commands
// while this replica leads.
type cutPoints struct {
	group *Group

	mu    sync.Mutex
	armed map[*groupCut]struct{}
}

// arm starts an export for c now if the replica is at c.target, and otherwise when it gets there.
func (p *cutPoints) arm(c *groupCut) {
	p.mu.Lock()
	if p.armed == nil {
		p.armed = map[*groupCut]struct{}{}
	}
	p.armed[c] = struct{}{}
	p.mu.Unlock()
	p.check()
}

func (p *cutPoints) disarm(c *groupCut) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.armed, c)
}

// check completes the armed cuts whose position the replica has reached. The fsm calls it before it applies the next
// entry.
func (p *cutPoints) check() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.armed {
		applied, pos, _ := p.group.fsm.current()
		switch cmp.Or(cmp.Compare(pos.term, c.target.term), cmp.Compare(pos.n, c.target.n)) {
		case -1:
			continue
		case 0:
			// No later command is in the state: either the fsm is the caller, or the leader is still held. The export's
			// index can nevertheless be higher, because a snapshot record covers Raft's no-op entries.
			if c.export, c.err = p.group.state.StartExport(); c.err == nil && c.export.Header().Index < applied {
				c.err = errors.New("this node's replica is being reseeded")
			}
		default:
			c.err = errCutPassed
		}
		delete(p.armed, c)
		close(c.reached)
	}
}

// serveHold serves the leader's side of one attempt, and closes conn.
func (p *cutPoints) serveHold(conn net.Conn) {
	g := p.group
	st, err := g.streams.Add(conn, true)
	if err != nil {
		return
	}
	defer st.Close()
	awaitRequest := func() bool {
		return st.SetDeadline(time.Now().Add(maxHold+g.cfg.RPCTimeout)) == nil && stream.ReadMessage(st, &struct{}{}) == nil
	}
	respond := func(pos position, err error) bool {
		r := holdResponse{Term: pos.term, N: pos.n}
		if err != nil {
			r.Error = err.Error()
		}
		return stream.WriteMessage(st, r) == nil && err == nil
	}
	if !awaitRequest() {
		return
	}
	leadership := g.Leadership()
	if !leadership.Leader {
		respond(position{}, errNoLeader)
		return
	}
	// The proposer resumes exactly once, when held ends: at the release, on any return, or after maxHold.
	g.proposer.pause()
	held, release := context.WithTimeout(g.ctx, maxHold)
	defer release()
	context.AfterFunc(held, g.proposer.resume)
	if g.proposer.drain(held) != nil {
		respond(position{}, errHoldExpired)
		return
	}
	// The second request is the release, which the exporter sends after it has armed the replicas of all groups.
	if _, pos, _ := g.fsm.current(); !respond(pos, nil) || !awaitRequest() {
		return
	}
	if held.Err() != nil {
		// The proposer resumed before the exporter had armed all replicas, so the positions may not share an instant.
		respond(position{}, errHoldExpired)
		return
	}
	release()
	// A deposed leader could have returned a stale position. The check follows the release, so it delays no command.
	respond(position{}, p.verifyEpoch(leadership))
}

// verifyEpoch returns nil if this replica has led without interruption since l, as a quorum confirms.
func (p *cutPoints) verifyEpoch(l Leadership) error {
	g := p.group
	ctx, cancel := context.WithTimeout(g.ctx, g.cfg.RPCTimeout)
	defer cancel()
	if err := g.VerifyLeader(ctx); err != nil {
		return fmt.Errorf("no quorum confirms the leader: %w", err)
	}
	if g.Status().Term != l.Term || g.proposer.currentEpoch() != l.Epoch {
		return errors.New("the leader has changed")
	}
	return nil
}
