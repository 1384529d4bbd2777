package leader

import (
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// After a leader change, a read for dispatch may begin before the outcomes of held deliveries are applied and end after
// them. The acknowledged messages must not be redelivered.
func TestG04MessagesAcknowledgedDuringAReadAreNotResent(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 5})
		p.publish("news", "1", "2", "3", "4", "5", "6", "7", "8")
		d := wantSeqs(t, c, "1 2 3 4 5")
		ts.restart()
		c = ts.reconnect(c)
		c.receive()
		c.attach(attachment{sub: sub, gen: 1, credit: 0}, unackedOf(d...)...)
		c.receive()
		// Run the two halves of readNew with the outcomes in between.
		var list []message.Message
		var head uint64
		ts.onLoop(func(s *leaderState) {
			cur := s.dispatcher.find(sub)
			cur.reads.running = true
			head = cur.feed.head
			list, _, _ = message.ReadPending(s.machine, sub, 1, 64)
		})
		ts.wait()
		c.accept(onLink{sub: sub, gen: 1}, d...)
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
		c.receive()
		ts.onLoop(func(s *leaderState) {
			cur := s.dispatcher.find(sub)
			cur.reads.running = false
			cur.reads.scanned = head
			s.reads.push(cur, list)
			s.dispatcher.wake(cur)
		})
		got := c.deliveries()
		if s := seqs(got); s != "6! 7! 8!" {
			t.Errorf("got deliveries [%s], want only the new messages", s)
		}
	})
}

// A new leader commits the outcomes of a link that it does not know, even those that arrive while it reads the messages
// of earlier ones.
func TestG04OutcomesThatArriveDuringAReadAreCommitted(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 5})
		p.publish("news", "1", "2", "3")
		d := wantSeqs(t, c, "1 2 3")
		ts.restart()
		c = ts.reconnect(c)
		c.receive()
		gate := make(chan struct{})
		for range message.ReaderGoroutines {
			ts.leader.reader.Do(message.NoUser, func(*shard.Machine) { <-gate })
		}
		ts.wait() // otherwise the link's user could get its turn first
		c.accept(onLink{sub: sub, gen: 1}, d[0])
		c.accept(onLink{sub: sub, gen: 1}, d[1])
		close(gate)
		ts.wait()
		if n := ts.cursor(sub).Backlog.Messages; n != 1 {
			t.Errorf("accepted two of three messages and received %q, but the backlog is %d", c.receive(), n)
		}
		c.attach(attachment{sub: sub, gen: 1, credit: 5}, unackedOf(d[2])...)
		c.accept(onLink{sub: sub, gen: 1}, d[2])
		if n := ts.cursor(sub).Backlog.Messages; n != 0 {
			t.Errorf("got backlog %d after accepting everything, want 0", n)
		}
	})
}
