package sim

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/check"
)

func after() <-chan time.Time { return time.After(5 * time.Millisecond) }

// Settle waits until all replicas that are up and take part have the same log and have applied it, under a leader, and nothing
// moves any more at this moment. Its test runs in a bubble.
func (c *Cluster) Settle(group uint32) {
	c.T.Helper()
	c.Await("all replicas are equal", func() bool {
		leader := c.leaderNow(group)
		if leader == "" {
			return false
		}
		g := c.Node(leader).Group(group)
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		if g == nil || g.Barrier(ctx) != nil {
			return false
		}
		synctest.Wait()
		want := c.Node(leader).Machine(group).Count()
		last := c.Node(leader).Store().Log(group).Last()
		if g.Status().CommitIndex != last {
			return false
		}
		for _, name := range c.Names() {
			n := c.Node(name)
			if !n.takesPart(group) {
				continue
			}
			if n.Machine(group).Count() != want || n.Store().Log(group).Last() != last {
				return false
			}
			if n.position(group) != c.Node(leader).position(group) { // the machines do not count clock entries
				return false
			}
		}
		return true
	})
}

// position returns the raft package's record of the last applied command or clock entry, or "" if there is none.
func (n *Node) position(group uint32) string {
	state, err := n.Store().State(group)
	if err != nil {
		return ""
	}
	value, _ := state.Get([]byte{0})
	return string(value)
}

// takesPart says that a node is up and its replica of the group has not given up.
func (n *Node) takesPart(group uint32) bool {
	if w := n.Waypoint(); w != nil {
		return true // a replica that gives up does not come to rest either
	}
	g := n.Group(group)
	return g != nil && g.Err() == nil
}

// Check wants that every replica has what publishers were told, as the ledger judges it, and that all are equal: state by state,
// and log by log to the last entry. Call Settle before, on the same goroutine.
func (c *Cluster) Check(group uint32) {
	c.T.Helper()
	c.equal(group, func(n *Node) string {
		page := c.Ledger.Replica(fmt.Sprintf("group %d at %s", group, n.Name), address(group))
		defer c.Ledger.End(page) // what is sent after this look is not owed
		return c.dump(n, group, page)
	})
	if v := c.Ledger.Verify(); !v.OK() {
		c.T.Error(v)
	}
}

// equal wants that all replicas of a group have the same state, in dump's words, and the same log.
func (c *Cluster) equal(group uint32, dump func(n *Node) string) {
	c.T.Helper()
	var first string
	var want string
	for _, name := range c.Names() {
		n := c.Node(name)
		if !n.takesPart(group) {
			continue
		}
		got := dump(n)
		if first == "" {
			first, want = name, got
		} else if got != want {
			c.T.Errorf("group %d: state of %s and %s differ:\n%s\n%s", group, first, name, want, got)
		}
	}
	if first == "" {
		c.T.Errorf("group %d: nobody is there to be checked", group)
	}
	c.checkLogs(group)
}

// dump is a replica's logical state, as a hash of all keys. The commands in it are written down in the order of the log.
func (c *Cluster) dump(n *Node, group uint32, page *check.Subscriber) string {
	c.T.Helper()
	state, err := n.Store().State(group)
	if err != nil {
		c.T.Fatalf("%s: %v", n.Name, err)
	}
	h := sha256.New()
	keys := 0
	err = state.Scan(nil, nil, func(key, value []byte) bool {
		fmt.Fprintf(h, "%d %d ", len(key), len(value))
		h.Write(key)
		h.Write(value)
		keys++
		if page != nil && key[0] == 'e' {
			id, _, _ := bytes.Cut(value[16:], []byte{0})
			page.Received(check.Delivery{ID: string(id)})
		}
		return true
	})
	if err != nil {
		c.T.Fatalf("%s: scan: %v", n.Name, err)
	}
	return fmt.Sprintf("%d keys, %x", keys, h.Sum(nil)[:8])
}

// checkLogs compares the logs of all replicas, entry by entry, by term and hash, to the last: committed or not, all have it. Only
// where they begin may differ, since each cuts its own.
func (c *Cluster) checkLogs(group uint32) {
	c.T.Helper()
	type seen struct {
		node string
		term uint64
		hash [sha256.Size]byte
	}
	first := map[uint64]seen{}
	last := map[uint64]string{}
	for _, name := range c.Names() {
		n := c.Node(name)
		if !n.takesPart(group) {
			continue
		}
		log := n.Store().Log(group)
		last[log.Last()] = name
		for i := log.First(); i != 0 && i <= log.Last(); i++ {
			e, err := log.Entry(i)
			if err != nil {
				c.T.Errorf("%s: entry %d: %v", name, i, err)
				continue
			}
			s := seen{name, e.Term, hashOf(e)}
			if f, ok := first[i]; !ok {
				first[i] = s
			} else if f.term != s.term || f.hash != s.hash {
				c.T.Errorf("group %d, entry %d: %s has term %d and hash %x, %s has term %d and hash %x", group, i, f.node, f.term, f.hash[:4], name, s.term, s.hash[:4])
			}
		}
	}
	if len(last) > 1 {
		c.T.Errorf("group %d: the logs end at different entries: %v", group, last)
	}
}

func hashOf(e storage.Entry) [sha256.Size]byte {
	h := sha256.New()
	fmt.Fprintf(h, "%d %d %d ", e.Type, len(e.Data), len(e.Extensions))
	h.Write(e.Data)
	h.Write(e.Extensions)
	return [sha256.Size]byte(h.Sum(nil))
}
