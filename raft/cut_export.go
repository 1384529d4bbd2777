package raft

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/storage"
)

// Export is a copy of one group's state, as part of a consistent cut (the state of all groups at one instant; see cut.go). An
// Export pins disk space on the node that provides it, which may be another member. The export survives a change of leader and a
// move of the replica, but not a restart of the providing node. An Export is not safe for concurrent use.
type Export interface {
	// Node returns the name of the node that provides the export.
	Node() string
	// Header describes the export, and Chunk returns its n-th piece, as in storage.Export. Once the node has released the export,
	// Chunk returns an error that wraps storage.ErrExportGone.
	Header() storage.Header
	Chunk(n uint64) (chunk []byte, last bool, err error)
	// Summary returns the result of Summarizer.Summary from just after the cut, or nil if the state machine is not a Summarizer.
	Summary() []byte
	// KeepAlive resets the export's idle timeout, and returns an error if the export can no longer be read. The call may take a
	// round trip.
	KeepAlive() error
	// Close releases the export. It is idempotent.
	Close() error
}

// Summarizer is a StateMachine that describes its state to the caller of Node.Cut.
type Summarizer interface {
	// Summary returns at most 64 KiB. It is called concurrently with the methods of StateMachine.
	Summary() []byte
}

var (
	errExportFillsDisk = errors.New("the node's disk became full, and the export kept it from freeing space")
	errReplicaChanged  = errors.New("the replica was moved, or has fallen behind")
)

// localExport is an export of this node's replica. It is created armed, which means that the export has not started yet, and
// starts when the replica has applied the command at the target position.
type localExport struct {
	group   *Group
	target  position
	wasFull bool // the disk was full before the export pinned anything
	summary []byte

	reached chan struct{} // closed by cutPoints once export or err is set
	export  *storage.Export
	err     error
}

// await waits until the replica has reached the target, and the export has started.
func (e *localExport) await(ctx context.Context) error {
	g := e.group
	for !e.isReached() {
		select {
		case <-e.reached:
		case <-ctx.Done():
			return errors.New("this node's replica lags behind the leader")
		case <-time.After(cutRetryInterval):
			if !g.cuts.canExport() {
				// The replica has stopped or fallen behind, and may never reach the target. Node.Cut retries with the leader's
				// replica.
				return errReplicaChanged
			}
		}
	}
	if e.err != nil {
		return e.err
	}
	if g.instance() == nil {
		// The replica has stopped, perhaps because its group has moved away. The data may already have been discarded when this
		// export started; see cutPoints.inUse.
		return errReplicaChanged
	}
	if s, ok := g.fsm.sm.(Summarizer); ok {
		e.summary = s.Summary()
	}
	return nil
}

func (e *localExport) isReached() bool {
	select {
	case <-e.reached:
		return true
	default:
		return false
	}
}

func (e *localExport) Node() string           { return e.group.node.Name() }
func (e *localExport) Header() storage.Header { return e.export.Header() }
func (e *localExport) Summary() []byte        { return e.summary }

func (e *localExport) Chunk(n uint64) (chunk []byte, last bool, err error) {
	if err := e.KeepAlive(); err != nil {
		return nil, false, err
	}
	return e.export.Chunk(n)
}

func (e *localExport) KeepAlive() error {
	if !e.wasFull && e.group.node.space().Level == storage.SpaceFull {
		return errExportFillsDisk
	}
	e.export.KeepAlive()
	return e.export.Err()
}

func (e *localExport) Close() error {
	e.group.cuts.forget(e)
	if e.export == nil {
		return nil
	}
	return e.export.Close()
}

// cutPoints implements a replica's side of consistent cuts. It starts exports at given positions, and pauses the group's commands
// for a cut while this replica leads.
type cutPoints struct {
	group *Group

	mu      sync.Mutex
	exports map[*localExport]struct{} // the exports that are armed and not yet closed
}

// canExport reports whether this replica is intact, and can be expected to reach its leader's position soon.
func (p *cutPoints) canExport() bool {
	g := p.group
	currentVoter := g.instance() != nil && g.CaughtUp() && g.isKnownVoter()
	return currentVoter || g.Leadership().Leader
}

// arm returns an export that starts as soon as the replica is at target, which may be immediately.
func (p *cutPoints) arm(target position) *localExport {
	g := p.group
	e := &localExport{group: g, target: target, wasFull: g.node.space().Level == storage.SpaceFull, reached: make(chan struct{})}
	p.mu.Lock()
	if p.exports == nil {
		p.exports = map[*localExport]struct{}{}
	}
	p.exports[e] = struct{}{}
	p.mu.Unlock()
	p.check()
	return e
}

func (p *cutPoints) forget(e *localExport) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.exports, e)
}

// inUse reports whether an export of a cut is open. A replica whose group has moved away keeps its data until inUse is false. The
// delay is bounded, because storage closes an export that is idle or whose disk space is needed.
func (p *cutPoints) inUse() bool {
	p.mu.Lock()
	exports := slices.Collect(maps.Keys(p.exports))
	p.mu.Unlock()
	// Call storage.Export.Err without p.mu. Err can wait for a disk read, and holding p.mu meanwhile would keep the replica from
	// applying entries.
	return slices.ContainsFunc(exports, func(e *localExport) bool { return e.isReached() && e.err == nil && e.export.Err() == nil })
}

// check starts the armed exports whose position the replica has reached. The fsm, which applies the log, calls check between any
// two entries.
func (p *cutPoints) check() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for e := range p.exports {
		if e.isReached() {
			continue
		}
		applied, pos, _ := p.group.fsm.current()
		switch cmp.Or(cmp.Compare(pos.term, e.target.term), cmp.Compare(pos.n, e.target.n)) {
		case -1:
			continue
		case 0:
			// The replica is at the target and cannot move on, because either the fsm is the caller or the leader is still
			// paused.
			//
			// The export's index should be at least the applied index. It can be higher, because the fsm never sees Raft's no-op
			// entries. If it is lower, the replica has discarded its state in order to get a new copy (a reseed).
			if e.export, e.err = p.group.state.StartExport(); e.err == nil && e.export.Header().Index < applied {
				e.err = errors.New("this node's replica is being reseeded")
			}
		default:
			e.err = errCutPassed
		}
		close(e.reached)
	}
}
