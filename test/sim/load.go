package sim

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/test/harness/ledger"
)

// Load proposes one command at a time to a group's current leader, and records the outcomes in the ledger.
type Load struct {
	c      *Cluster
	group  uint32
	name   string
	size   int
	record *ledger.Publisher
	stop   chan struct{}
	once   sync.Once
	done   chan struct{}

	acked, unknown atomic.Int64
}

// StartLoad starts proposing commands of about size bytes.
func (c *Cluster) StartLoad(group uint32, name string, size int) *Load {
	l := &Load{c: c, group: group, name: name, size: size, stop: make(chan struct{}), done: make(chan struct{}),
		record: c.Ledger.Publisher(fmt.Sprintf("%s@%d", name, group), address(group))}
	c.mu.Lock()
	c.loads = append(c.loads, l)
	c.mu.Unlock()
	go l.run()
	return l
}

// address returns a group's address in the ledger.
func address(group uint32) string { return fmt.Sprint("group ", group) }

func (l *Load) run() {
	defer close(l.done)
	for {
		select {
		case <-l.stop:
			return
		case <-time.After(l.c.opts.Think): // lets the bubble's time advance
		}
		if !l.proposeNext() {
			return
		}
	}
}

// proposeNext waits for a leader, proposes a command and waits for its outcome. It returns false if the load was
// stopped.
func (l *Load) proposeNext() bool {
	for {
		leader := l.c.currentLeader(l.group)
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
	n, id := l.record.Send()
	result := make(chan error, 1)
	g.Propose(g.Leadership().Epoch, command(id, l.size), func(_ any, err error) { result <- err })
	var err error
	select {
	case err = <-result:
	case <-node.died: // the process has exited
		err = raft.ErrUnknown
	}
	outcome, ok := outcomeOf(err)
	if !ok {
		l.c.T.Errorf("proposal %s: %v is none of the classes", id, err)
	}
	l.record.Settle(n, outcome)
	switch outcome {
	case ledger.Accepted:
		l.acked.Add(1)
	case ledger.Unknown:
		l.unknown.Add(1)
	}
}

// command returns a command of at least size bytes that carries a ledger ID.
func command(id string, size int) []byte {
	data := make([]byte, max(size, len(id)+1))
	copy(data, id)
	return data
}

// outcomeOf maps the result of a proposal to its outcome. It returns false for an error that Propose does not document.
func outcomeOf(err error) (ledger.Outcome, bool) {
	switch {
	case err == nil:
		return ledger.Accepted, true
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrOverloaded), errors.Is(err, raft.ErrVoid):
		return ledger.Refused, true
	}
	return ledger.Unknown, errors.Is(err, raft.ErrUnknown)
}

// Acked returns the number of accepted commands.
func (l *Load) Acked() int { return int(l.acked.Load()) }

// Stop stops the load and waits for it. It may be called repeatedly.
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
