package sim

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/ledger"
)

func after() <-chan time.Time { return time.After(5 * time.Millisecond) }

// Settle waits until the group has a leader and all running replicas have applied the same log. It must run in a
// bubble.
func (c *Cluster) Settle(group uint32) {
	c.T.Helper()
	c.Await("all replicas are equal", func() bool {
		leader := c.currentLeader(group)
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
			if !n.running(group) {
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

// running reports whether the node is up and its replica has not stopped and is not dormant.
func (n *Node) running(group uint32) bool {
	if w := n.Waypoint(); w != nil {
		return !w.Groups()[group].Dormant // a stopped replica makes SettleWaypoints time out
	}
	g := n.Group(group)
	return g != nil && g.Err() == nil && !g.Dormant()
}

// Check verifies every replica against the ledger, that it can read its live payloads, and that all have the same state
// and log. Call Settle first, on the same goroutine.
func (c *Cluster) Check(group uint32) {
	c.T.Helper()
	c.equal(group, func(n *Node) string {
		record := c.Ledger.Replica(fmt.Sprintf("group %d at %s", group, n.Name), address(group))
		defer c.Ledger.End(record) // later commands are not expected in this dump
		c.checkPayloads(n, group)
		return c.dump(n, group, record)
	})
	if v := c.Ledger.Verify(); !v.OK() {
		c.T.Error(v)
	}
}

// checkPayloads reads the payload of each of Machine's references, and compares it with the stored command.
func (c *Cluster) checkPayloads(n *Node, group uint32) {
	c.T.Helper()
	must := func(err error) {
		if err != nil {
			c.T.Fatalf("%s: payloads of group %d: %v", n.Name, group, err)
		}
	}
	state, err := n.Store().State(group)
	must(err)
	var pointers []storage.Pointer
	must(state.Scan([]byte{recentSeries}, []byte{stuckSeries + 1}, func(_, value []byte) bool {
		p, _, err := storage.CutPointer(value)
		must(err)
		pointers = append(pointers, p)
		return true
	}))
	count := n.Machine(group).Count()
	if want := min(count, recentCommands) + count/stuckEvery; uint64(len(pointers)) < want {
		c.T.Errorf("%s: group %d has %d references, want at least %d", n.Name, group, len(pointers), want)
	}
	payloads, err := state.ReadPayloads(pointers)
	must(err)
	for i, p := range pointers {
		entry, err := state.Get(entryKey(p.Index))
		must(err)
		if _, want := payloadOf(p.Index, entry[16:]); !bytes.Equal(payloads[i], want) {
			c.T.Errorf("%s: group %d, entry %d: the payload is %.40q, want %.40q", n.Name, group, p.Index, payloads[i], want)
		}
	}
}

// equal verifies that all replicas of a group have the same dump and the same log.
func (c *Cluster) equal(group uint32, dump func(n *Node) string) {
	c.T.Helper()
	var first string
	var want string
	for _, name := range c.Names() {
		n := c.Node(name)
		if !n.running(group) {
			continue
		}
		got := dump(n)
		if first == "" {
			first, want = name, got
		} else if got != want {
			c.T.Errorf("group %d: the states of %s and %s differ:\n%s\n%s", group, first, name, want, got)
		}
	}
	if first == "" {
		c.T.Errorf("group %d: no replica is running", group)
	}
	c.checkLogs(group)
}

// dump returns a hash of a replica's state. If record is not nil, it records the applied commands in log order.
func (c *Cluster) dump(n *Node, group uint32, record *ledger.Subscriber) string {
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
		if record != nil && key[0] == 'e' {
			id, _, _ := bytes.Cut(value[16:], []byte{0})
			record.Received(ledger.Delivery{ID: string(id)})
		}
		return true
	})
	if err != nil {
		c.T.Fatalf("%s: scan: %v", n.Name, err)
	}
	return fmt.Sprintf("%d keys, %x", keys, h.Sum(nil)[:8])
}

// checkLogs compares the term and hash of every entry, committed or not, across all replicas. Only the first index may
// differ.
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
		if !n.running(group) {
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
