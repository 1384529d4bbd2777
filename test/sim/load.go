package sim

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/test/check"
)

// Load proposes commands to a group from one publisher, one after the other, wherever it is led, until it is stopped. What
// became of each is in the cluster's ledger.
type Load struct {
	c     *Cluster
	group uint32
	name  string
	size  int
	page  *check.Publisher
	stop  chan struct{}
	once  sync.Once
	done  chan struct{}

	acked, unknown atomic.Int64
}

// StartLoad begins to propose commands of about size bytes.
func (c *Cluster) StartLoad(group uint32, name string, size int) *Load {
	l := &Load{c: c, group: group, name: name, size: size, stop: make(chan struct{}), done: make(chan struct{}),
		page: c.Ledger.Publisher(fmt.Sprintf("%s@%d", name, group), address(group))}
	c.mu.Lock()
	c.loads = append(c.loads, l)
	c.mu.Unlock()
	go l.run()
	return l
}

// address is a group's in the ledger.
func address(group uint32) string { return fmt.Sprint("group ", group) }

func (l *Load) run() {
	defer close(l.done)
	for {
		select {
		case <-l.stop:
			return
		case <-time.After(l.c.opts.Think): // in a bubble time passes only while everybody waits
		}
		if !l.one() {
			return
		}
	}
}

// one proposes the next command to whoever leads and waits for its outcome.
func (l *Load) one() bool {
	for {
		leader := l.c.leaderNow(l.group)
		if leader != "" {
			node := l.c.Node(leader)
			if g := node.Group(l.group); g != nil {
				l.propose(node, g)
				return true
			}
		}
		if !l.pause() {
			return false
		}
	}
}

func (l *Load) pause() bool {
	select {
	case <-l.stop:
		return false
	case <-after():
		return true
	}
}

func (l *Load) propose(node *Node, g *raft.Group) {
	n, id := l.page.Send()
	answer := make(chan error, 1)
	g.Propose(g.Leadership().Epoch, command(id, l.size), func(_ any, err error) { answer <- err })
	var err error
	select {
	case err = <-answer:
	case <-node.died: // never answered: the process is gone
		err = raft.ErrUnknown
	}
	outcome, ok := outcomeOf(err)
	if !ok {
		l.c.T.Errorf("proposal %s: %v is none of the classes", id, err)
	}
	l.page.Settle(n, outcome)
	switch outcome {
	case check.Accepted:
		l.acked.Add(1)
	case check.Unknown:
		l.unknown.Add(1)
	}
}

// command is one that carries an id of the ledger, of that size if the id leaves room.
func command(id string, size int) []byte {
	data := make([]byte, max(size, len(id)+1))
	copy(data, id)
	return data
}

// outcomeOf is what an answer to a proposal promises. False: raft promises none such.
func outcomeOf(err error) (check.Outcome, bool) {
	switch {
	case err == nil:
		return check.Accepted, true
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrOverloaded), errors.Is(err, raft.ErrVoid):
		return check.Refused, true
	}
	return check.Unknown, errors.Is(err, raft.ErrUnknown)
}

// Acked is the number of commands accepted so far.
func (l *Load) Acked() int { return int(l.acked.Load()) }

// Stop ends the load and waits for it. A second Stop does nothing.
func (l *Load) Stop() {
	l.once.Do(func() { close(l.stop) })
	await(l.c.T, "the end of load "+l.name, l.done)
}

// AwaitMore waits until n more commands have been accepted.
func (l *Load) AwaitMore(n int) {
	l.c.T.Helper()
	goal := l.Acked() + n
	l.c.Await(fmt.Sprintf("%d more commands of load %s", n, l.name), func() bool { return l.Acked() >= goal })
}
