package raft

import (
	"context"
	"fmt"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"
)

// enqueueTimeout is how long a command waits for Raft's main loop before it is refused.
const enqueueTimeout = 5 * time.Second

// proposer submits a group's commands to Raft in order, at most Config.MaxInFlight at a time, and completes the commands in the
// same order. The queue is bounded by count and bytes, because Raft itself buffers without limit while the followers' disks are
// stalled.
//
// The leader builds each command on the assumption that the previous command is applied, so a command must never be applied after
// its predecessor has failed. Commands therefore belong to an epoch, a period in which the leader accepts commands, and the first
// failure ends the epoch. Commands are also numbered, so that replicas skip a command whose predecessor is missing from the log
// (envelope.go). A skipped command is called void.
//
// A command passes through four methods:
//
//  1. proposer.enqueue appends the command to the queue.
//  2. proposer.submit numbers the command and passes it to Raft.
//  3. proposer.settle records the outcome. A failure ends the epoch.
//  4. proposer.complete removes the command and runs its callback.
//
// For example, with five commands queued and MaxInFlight 2, commands 1 and 2 are in flight. If command 1 fails, commands 3 to 5
// fail with ErrVoid and never reach Raft, while command 2 waits for its outcome from Raft.
type proposer struct {
	group *Group

	mu        sync.Mutex
	changed   *sync.Cond
	queue     []*proposal // proposals that have not completed, oldest first
	sent      int         // queue[:sent] has been submitted to Raft
	bytes     int
	epoch     uint64 // the current epoch, or 0
	lastEpoch uint64 // the most recent epoch, even if it has ended
	term      uint64 // the Raft term of the epoch
	n         uint64 // the number of the last command submitted in that term (envelope.n)
	paused    int    // calls of pause minus calls of resume; nothing is submitted while this is positive
	closed    bool
}

// proposal is a queued or in-flight command.
type proposal struct {
	epoch   uint64
	data    []byte
	kind    entryKind
	done    func(result any, err error)
	settled bool // result and err are final
	result  any
	err     error
}

func newProposer(g *Group) *proposer {
	p := &proposer{group: g}
	p.changed = sync.NewCond(&p.mu)
	return p
}

// Propose queues data as the next command of epoch (see Leadership.Epoch). It does not block. The caller must never modify data,
// because the log caches the slice.
//
// done is called exactly once and must not block. If the command is refused immediately, done runs before Propose returns.
// Otherwise done runs on the group's goroutine, in proposal order. result is the value returned by StateMachine.Apply.
// ErrNotLeader, ErrOverloaded and ErrVoid mean that the command will never be applied. After any other error the outcome is
// unknown.
func (g *Group) Propose(epoch uint64, data []byte, done func(result any, err error)) {
	if err := g.proposer.enqueue(&proposal{epoch: epoch, data: data, done: done}); err != nil {
		done(nil, err)
	}
}

func (p *proposer) enqueue(x *proposal) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case p.closed || p.epoch == 0 || x.epoch != p.epoch:
		return ErrNotLeader
	case len(p.queue) >= maxProposals,
		p.bytes+len(x.data) > p.group.cfg.MaxProposalBytes && p.bytes > 0:
		// An empty queue accepts a command of any size. Otherwise a command above MaxProposalBytes could never be proposed.
		p.group.counts.overloaded.Add(1)
		return ErrOverloaded
	}
	p.queue = append(p.queue, x)
	p.bytes += len(x.data)
	p.changed.Broadcast()
	return nil
}

// submit passes commands to Raft until the group closes.
func (p *proposer) submit() {
	for {
		x, env, ok := p.next()
		if !ok {
			return
		}
		env.time = p.group.Now()
		env.kind = x.kind
		inst := p.group.instance()
		if inst == nil {
			p.settle(x, nil, ErrNotLeader)
			continue
		}
		f := inst.raft.ApplyLog(hraft.Log{Data: x.data, Extensions: env.append(nil)}, enqueueTimeout)
		go func() {
			if err := f.Error(); err != nil {
				p.settle(x, nil, translateError(err))
				return
			}
			r := f.Response().(applyResult)
			switch {
			case r.void:
				p.settle(x, nil, ErrVoid)
			case r.err != nil:
				p.settle(x, nil, fmt.Errorf("%w: %w", ErrUnknown, r.err))
			default:
				p.settle(x, r.value, nil)
			}
		}()
	}
}

// next waits for a command that may be submitted, and assigns its number. It returns false once the proposer is closed.
func (p *proposer) next() (*proposal, envelope, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for {
		if p.closed && p.sent == len(p.queue) {
			return nil, envelope{}, false
		}
		// If the next command, queue[p.sent], is already settled, then endEpoch has failed it, and it must not reach Raft. The
		// commands behind it, which belong to a later epoch, wait until proposer.complete has removed it.
		if p.paused == 0 && p.sent < len(p.queue) && p.sent < p.maxInFlight() && !p.queue[p.sent].settled {
			x := p.queue[p.sent]
			p.sent++
			p.n++
			return x, envelope{term: p.term, n: p.n}, true
		}
		p.changed.Wait()
	}
}

func (p *proposer) maxInFlight() int {
	if p.group.DiskAllowance() > 0 {
		// The disks are slow, so allow only one command in flight. A second command would block Raft's main goroutine until the
		// first is synced, and VerifyLeader needs that goroutine.
		return 1
	}
	return p.group.cfg.MaxInFlight
}

// settle records the outcome of x. A failure ends the epoch, because later commands may depend on x.
func (p *proposer) settle(x *proposal, result any, err error) {
	if err != nil {
		p.endEpoch(x.epoch, ErrVoid)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if !x.settled {
		x.settled = true
		x.result = result
		x.err = err
		p.changed.Broadcast()
	}
}

// complete runs the callbacks in order until the group closes.
func (p *proposer) complete() {
	for {
		p.mu.Lock()
		// Wait for the oldest command, even if later commands have settled. After close, keep going until the queue is empty.
		for (len(p.queue) == 0 && !p.closed) || (len(p.queue) > 0 && !p.queue[0].settled) {
			p.changed.Wait()
		}
		if len(p.queue) == 0 {
			p.mu.Unlock()
			return
		}
		x := p.queue[0]
		p.queue[0] = nil
		p.queue = p.queue[1:]
		p.bytes -= len(x.data)
		// x may have failed before it was submitted. Then p.sent is 0 and does not count x.
		if p.sent > 0 {
			p.sent--
		}
		p.changed.Broadcast()
		p.mu.Unlock()
		x.done(x.result, x.err)
	}
}

// beginEpoch starts accepting commands and returns the new epoch, or 0 if the proposer is closed. Commands are numbered within a
// Raft term, which can have several epochs. n is the number of the term's last applied command, or 0, and the new epoch continues
// with n+1. No earlier command may be in flight.
func (p *proposer) beginEpoch(term, n uint64) uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return 0
	}
	p.lastEpoch++
	p.epoch = p.lastEpoch
	p.term = term
	p.n = n
	return p.epoch
}

// endEpoch ends the given epoch, or the current epoch if epoch is 0. Commands that were not submitted fail with err.
func (p *proposer) endEpoch(epoch uint64, err error) {
	p.mu.Lock()
	if p.epoch == 0 || (epoch != 0 && epoch != p.epoch) {
		p.mu.Unlock()
		return
	}
	p.epoch = 0
	p.group.clock.elapsed.follow()
	// Fail only the commands that were not submitted. The submitted commands may still commit, so Raft decides their outcome.
	for _, x := range p.queue[p.sent:] {
		if !x.settled {
			x.settled = true
			x.err = err
		}
	}
	p.changed.Broadcast()
	p.mu.Unlock()
	p.group.notifyEpochEnded()
}

// drain waits until no command is in flight.
func (p *proposer) drain(ctx context.Context) error {
	// A sync.Cond cannot wait for a context, so the end of ctx wakes the loop below.
	defer context.AfterFunc(ctx, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.changed.Broadcast()
	})()
	p.mu.Lock()
	defer p.mu.Unlock()
	for p.sent > 0 && ctx.Err() == nil {
		p.changed.Wait()
	}
	return ctx.Err()
}

// pause stops submitting commands until resume is called.
func (p *proposer) pause() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.paused++
}

func (p *proposer) resume() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.paused--
	p.changed.Broadcast()
}

// abandon fails the in-flight commands with ErrUnknown after Raft has shut down.
func (p *proposer) abandon() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, x := range p.queue[:p.sent] {
		if !x.settled {
			x.settled, x.err = true, fmt.Errorf("%w: %w", ErrUnknown, ErrClosed)
		}
	}
	p.changed.Broadcast()
}

// close refuses further commands.
func (p *proposer) close() {
	p.endEpoch(0, ErrNotLeader)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closed = true
	p.changed.Broadcast()
}

// load returns the number and size of the commands that are queued or in flight.
func (p *proposer) load() (n, bytes int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.queue), p.bytes
}
