//go:build e2e

package broker

import (
	"bytes"
	"context"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A subscription with the overflow drop-oldest gets the broker's whole backlog in order, although that exceeds its limit.
func TestG01InWaitsForAFullSubscription(t *testing.T) {
	l := begin(t)
	f := l.addFake("b%")
	all := ids("m", 8)
	f.put("q", all[:5]...)
	f.with(func() {
		large := amqp.Message{Properties: &amqp.Properties{MessageID: all[5]}, Data: [][]byte{make([]byte, 3<<20)}}
		f.queues["q"] = append(f.queues["q"], large.Append(nil))
	})
	f.put("q", all[6:]...)
	l.run("subscription create small% topic.small% --max-messages 5",
		withRule("name: r%, broker: b%, mode: in, address: topic.small%, broker-address: q"))
	l.await("r%", "in", func(b admin.Bridge) bool { return b.Accepted >= 5 && b.Unsettled > 0 })

	// The messages that wait go back to the broker with the rule's connection, and are not stored as well.
	l.run("broker rule disable r%")
	l.await("r%", "in", inState(admin.BridgeDisabled))
	l.until("the broker has the rest again", func() (returned bool) {
		f.with(func() { returned = f.inFlight == 0 })
		return returned
	})
	l.run("broker rule enable r%")

	options := &goamqp.ReceiverOptions{Credit: 2, Properties: map[string]any{"posthouse:subscription": l.name("small%")}}
	r := must(l.session(l.via).NewReceiver(l.ctx, l.name("topic.small%"), options))(t)
	l.equal("consumed", sorted(l.consume(r, len(all))), all)
	if s := l.subscription("small%"); s.Dropped != 0 || s.Enqueued != uint64(len(all)) {
		t.Errorf("the subscription has stored %d messages and dropped %d, want %d and 0", s.Enqueued, s.Dropped, len(all))
	}
}

// wantAllReturned waits until a rule has no receiver, and checks that the queue q of its broker still has n messages.
func (l *lab) wantAllReturned(rule string, f *fake, n int) {
	l.t.Helper()
	l.await(rule, "in", inState("no-consumers"))
	l.until("the rule holds no message", func() bool { _, inFlight := f.depth("q"); return inFlight == 0 })
	if waiting, _ := f.depth("q"); waiting != n {
		l.t.Errorf("the broker has %d messages, want %d", waiting, n)
	}
}

func TestG01InReturnsWhatWaitedForTheLastSubscription(t *testing.T) {
	l := begin(t)
	f := l.addFake("b%")
	f.put("q", ids("m", 8)...)
	l.run("subscription create full% topic.gone% --max-messages 2",
		withRule("name: r%, broker: b%, mode: in, address: topic.gone%, broker-address: q, discard-unmatched: true", "--yes"))
	l.await("r%", "in", func(b admin.Bridge) bool { return b.Accepted == 2 && b.Unsettled > 0 })

	l.refused("subscription create second% topic.gone%", l.name("drop messages of full%"))
	l.run("subscription create full% topic.gone%") // it exists, so nothing changes

	l.run("subscription rm full% --now --yes")
	l.wantAllReturned("r%", f, 6)
}

func TestG01SelectorDiscardsNothingFromABroker(t *testing.T) {
	for name, discards := range map[string]string{"durable": "false", "non-durable": "true"} {
		t.Run(name, func(t *testing.T) {
			l := begin(t)
			f := l.addFake("b%")
			f.put("q", ids("m", 8)...)
			l.run(withRule("name: r%, broker: b%, mode: in, address: topic.picky%, broker-address: q, discard-unmatched: "+discards, "--yes"))
			leave := func() { l.run("subscription rm s% --now --yes") }
			if name == "durable" {
				l.run("subscription create s% topic.picky% --selector JMSType='other'")
			} else {
				options := &goamqp.ReceiverOptions{Filters: []goamqp.LinkFilter{goamqp.NewSelectorFilter("JMSType='other'")}}
				r := must(l.session(l.via).NewReceiver(l.ctx, l.name("topic.picky%.#"), options))(t)
				leave = func() { l.check(r.Close(l.ctx)) }
			}
			l.await("r%", "in", withError("no selector matches"))
			leave()
			l.wantAllReturned("r%", f, 8)
		})
	}
}

func TestG01HistoryTakesNothingFromABroker(t *testing.T) {
	l := begin(t)
	f := l.addFake("b%")
	all := ids("m", 8)
	f.put("q", all...)
	l.run(withRule("name: r%, broker: b%, mode: in, address: kept.in%, broker-address: q"))
	status := l.await("r%", "in", withError("a history does not count"))

	// A plain subscriber does not stall, and the broker keeps what that has not accepted.
	r := l.receiver(l.Others(l.Named(status.Node))[0], "kept.in%", 3)
	l.consume(r, 3)
	l.await("r%", "in", func(b admin.Bridge) bool { return b.Accepted == 3 })
	l.check(r.Close(l.ctx))
	l.run("delete broker-rule r% --yes")
	l.until("the broker has the rest", func() bool { waiting, _ := f.depth("q"); return waiting == 5 })

	l.run(withRule("name: feed%, broker: b%, mode: in, address: kept.in%, broker-address: q, discard-unmatched: true", "--yes"))
	l.await("feed%", "in", func(b admin.Bridge) bool { return b.Accepted == 5 })
}

func TestG01DisabledRuleDiscardsNothing(t *testing.T) {
	l := begin(t)
	f := l.addFake("b%")
	l.run("subscription create feed% topic.feed%", withRule("name: stored%, broker: b%, mode: out, subscription: feed%"),
		withRule("name: direct%, broker: b%, mode: out, address: direct%"), "broker rule disable stored% direct%")
	l.await("stored%", "out", inState(admin.BridgeDisabled))
	l.await("direct%", "out", inState(admin.BridgeDisabled))
	l.until("the rule has detached", func() bool { return l.subscription("feed%").AttachedNode == "" })

	l.publish(l.sender(l.via, "topic.feed%"), "stored")
	if why, _ := l.command("subscription why feed%"); !strings.Contains(why, "is disabled") {
		t.Errorf("why does not name the disabled rule: %s", why)
	}
	ctx, cancel := context.WithTimeout(l.ctx, 300*time.Millisecond)
	defer cancel()
	if l.sender(l.via, "direct%").Send(ctx, message("direct", 1), nil) == nil {
		t.Error("the address of a disabled rule has accepted a message")
	}
	l.equal("at the broker while the rules are disabled", f.ids(), nil)

	l.run("broker rule enable stored%")
	l.until("the broker has the stored message", func() bool { return len(f.ids()) == 1 })
}

func TestG01RuleRefusesItsOwnCluster(t *testing.T) {
	l := begin(t)
	l.run("subscription create up% topic.up%")
	l.publish(l.sender(l.via, "topic.up%"), "m")
	l.run(withBroker("member%", "amqp://"+l.Nodes[1].AMQP), withBroker("edge%", "amqp://"+l.Named("edge").AMQP),
		withRule("name: out%, broker: member%, mode: out, subscription: up%, broker-address: nowhere%"),
		withRule("name: in%, broker: edge%, mode: in, address: topic.other%"))
	l.await("out%", "out", withError("own cluster"))
	l.await("in%", "in", withError("own cluster"))
	if s := l.subscription("up%"); s.Messages != 1 {
		t.Errorf("the backlog has %d messages, want 1", s.Messages)
	}
	if why, _ := l.command("subscription why up%"); !strings.Contains(why, "is down") || !strings.Contains(why, "own cluster") {
		t.Errorf("why does not name the rule's problem: %s", why)
	}
}

// disguise returns the address of a proxy that hides which cluster a node belongs to, as another vendor's router would.
func disguise(t *testing.T, node string) string {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))(t)
	t.Cleanup(func() { listener.Close() })
	relay := func(client net.Conn) {
		defer client.Close()
		server, err := net.Dial("tcp", node)
		if err != nil {
			return
		}
		go func() {
			io.Copy(server, client)
			server.Close()
		}()
		for buffer := make([]byte, 64<<10); err == nil; {
			var n int
			n, err = server.Read(buffer)
			client.Write(bytes.ReplaceAll(buffer[:n], []byte("posthouse:formation"), []byte("elsewhere:formation")))
		}
	}
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			go relay(client)
		}
	}()
	return listener.Addr().String()
}
