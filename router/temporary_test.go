package router

import (
	"errors"
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/forward"
)

func temporaryReceiver(t *testing.T, s *goamqp.Session) *goamqp.Receiver {
	t.Helper()
	rcv, err := s.NewReceiver(background(t), "", &goamqp.ReceiverOptions{DynamicAddress: true, Credit: 10})
	if err != nil {
		t.Fatal(err)
	}
	return rcv
}

// Each node finds the way to a temporary address of each other, by its name alone, and nobody is told of it.
func TestTemporaryAddress(t *testing.T) {
	routers := start(t, endToEnd, endToEnd, endToEnd)
	rcv := temporaryReceiver(t, session(t, routers[0]))
	name := rcv.Address()
	if !strings.HasPrefix(name, "_temp/a/") {
		t.Fatalf("the address is %q", name)
	}
	for i, r := range routers {
		for _, target := range []string{name, ""} {
			s := sender(t, r, target, nil)
			receipt, err := s.SendWithReceipt(background(t), to(name, r.cfg.Node), nil)
			if err != nil {
				t.Fatal(err)
			}
			m, err := rcv.Receive(background(t), nil)
			if err != nil {
				t.Fatalf("from %s: %v", r.cfg.Node, err)
			}
			if string(m.GetData()) != r.cfg.Node {
				t.Errorf("from %s: %q", r.cfg.Node, m.GetData())
			}
			if err := rcv.RejectMessage(background(t), m, &goamqp.Error{Condition: "test:no"}); err != nil {
				t.Fatal(err)
			}
			if state, err := receipt.Wait(background(t)); err != nil {
				t.Fatal(err)
			} else if _, ok := state.(*goamqp.StateRejected); !ok {
				t.Errorf("the publisher is told %T", state)
			}
		}
		if i > 0 {
			for _, name := range r.fwd.Testing().Addresses() {
				if r.fwd.Testing().Address(name).RemoteInterest {
					t.Errorf("%s was told of %s", r.cfg.Node, name)
				}
			}
		}
	}
}

// With its link a temporary address is gone, and the links to it end, at whichever node.
func TestTemporaryAddressEnds(t *testing.T) {
	routers := start(t, plain, plain)
	rcv := temporaryReceiver(t, session(t, routers[0]))
	name := rcv.Address()
	all := []*goamqp.Sender{sender(t, routers[0], name, nil), sender(t, routers[1], name, nil)}
	if err := rcv.Close(background(t)); err != nil {
		t.Fatal(err)
	}
	for _, s := range all {
		eventually(t, "the publisher is told", func() bool { return isDeleted(s.Send(background(t), to(name, "x"), nil)) })
	}
	var refused *goamqp.Error
	for what, err := range map[string]error{
		"publisher":  second(session(t, routers[0]).NewSender(background(t), name, nil)),
		"subscriber": second(session(t, routers[0]).NewReceiver(background(t), name, nil)),
	} {
		if !errors.As(err, &refused) || refused.Condition != goamqp.ErrCondNotFound {
			t.Errorf("a new %s: %v", what, err)
		}
	}
	if n := len(routers[0].fwd.Testing().Temporaries()); n != 0 {
		t.Errorf("%d temporary addresses are left", n)
	}
}

func isDeleted(err error) bool {
	var e *goamqp.LinkError
	return errors.As(err, &e) && e.RemoteErr != nil && e.RemoteErr.Condition == goamqp.ErrCondResourceDeleted
}

// Each lifetime policy holds (3.5.10 to 3.5.13), wherever the links are. No message is ever at a node, so those that ask for that mean what the others do.
func TestLifetimePolicies(t *testing.T) {
	routers := start(t, plain, plain, plain)
	for policy, stays := range map[uint64]bool{
		amqp.CodeDeleteOnClose: false, amqp.CodeDeleteOnNoMessages: false, amqp.CodeDeleteOnNoLinks: true, amqp.CodeDeleteOnNoLinksOrMessages: true,
	} {
		t.Run(fmt.Sprintf("%#x", policy), func(t *testing.T) {
			lifetime := map[amqp.Symbol]any{"lifetime-policy": amqp.Described{Descriptor: policy, Value: []any{}}}
			creator := dialWireWith(t, routers[0], amqp.RoleReceiver, &amqp.Source{Dynamic: true, DynamicNodeProperties: lifetime}, 10)
			response, _ := next[*amqp.Attach](creator)
			if !reflect.DeepEqual(response.Source.DynamicNodeProperties, lifetime) {
				t.Errorf("the answer has %v", response.Source.DynamicNodeProperties)
			}
			name := response.Source.Address
			rcv, publisher := receiver(t, routers[1], name, 10), sender(t, routers[2], name, nil)
			linkedFrom(t, routers[0], name, 2)
			creator.nc.Close()
			if !stays {
				if _, err := rcv.Receive(background(t), nil); !isDeleted(err) {
					t.Errorf("the subscriber is told %v", err)
				}
				eventually(t, "the publisher is told", func() bool { return isDeleted(publisher.Send(background(t), to(name, "x"), nil)) })
				return
			}
			reaches(t, routers[0], name, 1)
			accepts(t, rcv)
			if err := publisher.Send(background(t), to(name, "x"), nil); err != nil {
				t.Fatal(err)
			}
			if err := publisher.Close(background(t)); err != nil {
				t.Fatal(err)
			}
			linkedFrom(t, routers[0], name, 1)
			if err := rcv.Close(background(t)); err != nil {
				t.Fatal(err)
			}
			eventually(t, "the address is gone", func() bool { return !routers[0].fwd.Temporaries.Exists(name) })
		})
	}
}

// So it is where there are edges in between, also when these move.
func TestLifetimePoliciesAcrossEdges(t *testing.T) {
	mostlyWaits(t)
	const e, f = 3, 4 // edges, below a and b, or b and c
	for name, at := range map[string]struct{ creator, subscriber, publisher int }{
		"of an edge, linked from a node and another edge": {e, 2, f},
		"of an edge, linked from below and beside it":     {f, e, 1},
		"of a node, linked from two edges":                {2, e, f},
	} {
		for policy, stays := range map[uint64]bool{amqp.CodeDeleteOnClose: false, amqp.CodeDeleteOnNoLinks: true} {
			for _, moves := range []bool{false, true} {
				t.Run(fmt.Sprint(name, ", it stays: ", stays, ", they move: ", moves), func(t *testing.T) {
					mostlyWaits(t)
					c, all := newCutter(), start(t, plain, plain, plain)
					all = append(all, startEdge(t, "e", c, all[0], all[1]), startEdge(t, "f", c, all[1], all[2]))
					lifetime := map[amqp.Symbol]any{"lifetime-policy": amqp.Described{Descriptor: policy, Value: []any{}}}
					creator := dialWireWith(t, all[at.creator], amqp.RoleReceiver, &amqp.Source{Dynamic: true, DynamicNodeProperties: lifetime}, 10)
					response, _ := next[*amqp.Attach](creator)
					name := response.Source.Address
					rcv, publisher := receiver(t, all[at.subscriber], name, 10), sender(t, all[at.publisher], name, nil)
					linkedElsewhere(t, all[at.creator], name)
					if moves {
						c.set(all[e], all[0], true)
						c.set(all[f], all[1], true)
						eventually(t, "both have moved", func() bool { return all[e].Parent() == "b" && all[f].Parent() == "c" })
						linkedElsewhere(t, all[at.creator], name)
					}
					creator.nc.Close()
					if !stays {
						if _, err := rcv.Receive(background(t), nil); !isDeleted(err) {
							t.Errorf("the subscriber is told %v", err)
						}
						eventually(t, "the publisher is told", func() bool { return isDeleted(publisher.Send(background(t), to(name, "x"), nil)) })
						return
					}
					open := all[at.creator].fwd.Temporaries
					eventually(t, "only others have links", func() bool {
						x := all[at.creator].fwd.Testing().Temporaries()[name]
						if x == nil {
							t.Fatal("the address is gone")
						}
						return !x.CreatorLinked
					})
					if err := rcv.Close(background(t)); err != nil {
						t.Fatal(err)
					}
					if err := publisher.Close(background(t)); err != nil {
						t.Fatal(err)
					}
					if !moves { // else the links of the edges' lost connections count for a while
						eventually(t, "the address is gone", func() bool { return !open.Exists(name) })
					}
				})
			}
		}
	}
}

// The interior router accepts an edge's link to another node's temporary address, and detaches it on learning that the
// address is gone. The edge must answer the publishes that were in flight, and not attach again to resend them.
func TestEdgeAnswersPublishesToDeletedAddresses(t *testing.T) {
	mostlyWaits(t)
	routers := start(t, plain, plain)
	e := startEdge(t, "e", newCutter(), routers[0])
	s, ctx := sender(t, e, "", nil), background(t)
	for i := range 200 {
		receipt, err := s.SendWithReceipt(ctx, to(fmt.Sprint(forward.TemporaryPrefix, "b/gone", i), "x"), nil)
		if err != nil {
			t.Fatal(err)
		}
		if state, err := receipt.Wait(ctx); err != nil {
			t.Fatalf("publish %d: %v", i, err)
		} else if _, accepted := state.(*goamqp.StateAccepted); accepted {
			t.Fatalf("publish %d was accepted", i)
		}
	}
}

// An address to which only clients of an edge have links stays while the edge goes to another node.
func TestAnEdgeThatMovesKeepsAnAddress(t *testing.T) {
	c, routers := newCutter(), start(t, plain, plain, plain)
	e := startEdge(t, "e", c, routers[0], routers[1])
	lifetime := map[amqp.Symbol]any{"lifetime-policy": amqp.Described{Descriptor: amqp.CodeDeleteOnNoLinks, Value: []any{}}}
	creator := dialWireWith(t, routers[2], amqp.RoleReceiver, &amqp.Source{Dynamic: true, DynamicNodeProperties: lifetime}, 10)
	response, _ := next[*amqp.Attach](creator)
	name := response.Source.Address
	s := sender(t, e, name, nil)
	linkedFrom(t, routers[2], name, 1)
	creator.nc.Close()
	eventually(t, "its creator is gone", func() bool { return len(routers[2].connections.from(0)) == 0 })
	c.set(e, routers[0], true)
	linkedFrom(t, routers[2], name, 2) // the one before counts for a while
	if err := s.Close(background(t)); err != nil {
		t.Fatal(err)
	}
	linkedFrom(t, routers[2], name, 1)
}

// An address of an edge that goes to a better node stays for those who have links to it elsewhere, and ends with the last of these.
func TestAnAddressStaysWhileItsEdgeGoesInOrder(t *testing.T) {
	c, a := newCutter(), build(t, plain)[0]
	b := start(t, func(c *Config) { c.Node = "b" })[0] // a does not hear from it that the edge has left, and has no reason to say again what links it has
	run(t, []*Router{a})
	e := buildEdge(t, "e", c, a, b)
	e.uplink.Testing().SetFailbackInterval(100 * time.Millisecond)
	c.set(e, a, true)
	runEdge(t, e)
	lifetime := map[amqp.Symbol]any{"lifetime-policy": amqp.Described{Descriptor: amqp.CodeDeleteOnNoLinks, Value: []any{}}}
	creator := dialWireWith(t, e, amqp.RoleReceiver, &amqp.Source{Dynamic: true, DynamicNodeProperties: lifetime}, 10)
	response, _ := next[*amqp.Attach](creator)
	name := response.Source.Address
	r := receiver(t, a, name, 10)
	receiver(t, b, name, 10)
	linkedElsewhere(t, e, name)
	creator.nc.Close()
	eventually(t, "its creator is gone", func() bool { return len(e.connections.from(0)) == 0 })
	c.set(e, a, false)
	eventually(t, "the edge has moved", func() bool { return e.Parent() == "a" })
	linkedElsewhere(t, e, name)
	e.fwd.Testing().ExpireTemporaries(time.Now().Add(time.Hour))
	if !e.fwd.Temporaries.Exists(name) {
		t.Fatal("the address is gone, though there is a link to it")
	}
	if err := r.Close(background(t)); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the address is gone", func() bool { return !e.fwd.Temporaries.Exists(name) })
}

// An address ends while its edge has no node above: who has links to it elsewhere hears of that when there is one.
func TestAnAddressEndsWhileItsEdgeIsAlone(t *testing.T) {
	c, routers := newCutter(), start(t, plain, plain)
	e := startEdge(t, "e", c, routers[0])
	creator, err := goamqp.Dial(background(t), e.url(), nil)
	if err != nil {
		t.Fatal(err)
	}
	s, err := creator.NewSession(background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	name := temporaryReceiver(t, s).Address()
	var elsewhere []*goamqp.Receiver
	for _, r := range routers {
		elsewhere = append(elsewhere, receiver(t, r, name, 10))
	}
	linkedElsewhere(t, e, name)
	c.set(e, routers[0], true)
	eventually(t, "nobody is above", func() bool { return e.Parent() == "" })
	creator.Close()
	eventually(t, "the address is gone", func() bool { return !e.fwd.Temporaries.Exists(name) })
	c.set(e, routers[0], false)
	for i, r := range elsewhere {
		if _, err := r.Receive(background(t), nil); !isDeleted(err) {
			t.Errorf("who receives at node %d is told %v", i, err)
		}
	}
}

// linkedElsewhere waits until a temporary address has links from elsewhere, and nothing is left to be told of that.
func linkedElsewhere(t *testing.T, r *Router, name string) {
	t.Helper()
	eventually(t, "there are links elsewhere", func() bool {
		x := r.fwd.Testing().Temporaries()[name]
		if x == nil || len(x.Nodes) == 0 {
			return false
		}
		if r.uplink != nil { // those that it has left count for a while
			since, has := x.Nodes[r.uplink.Testing().ConnID()]
			return has && since.IsZero()
		}
		for _, since := range x.Nodes {
			if !since.IsZero() {
				return false
			}
		}
		return true
	})
}

// linkedFrom waits until a temporary address has links from so many other nodes.
func linkedFrom(t *testing.T, r *Router, name string, nodes int) {
	t.Helper()
	eventually(t, fmt.Sprint(nodes, " nodes have links"), func() bool {
		x := r.fwd.Testing().Temporaries()[name]
		return x != nil && len(x.Nodes) == nodes
	})
}

// A node that is away for a moment keeps the addresses that its clients have links to; one that stays away does not, and is told when it is back.
func TestTemporaryAddressOfANodeThatIsAway(t *testing.T) {
	routers := start(t, plain, plain)
	lifetime := map[amqp.Symbol]any{"lifetime-policy": amqp.Described{Descriptor: amqp.CodeDeleteOnNoLinks, Value: []any{}}}
	creator := dialWireWith(t, routers[0], amqp.RoleReceiver, &amqp.Source{Dynamic: true, DynamicNodeProperties: lifetime}, 10)
	response, _ := next[*amqp.Attach](creator)
	name := response.Source.Address
	rcv := receiver(t, routers[1], name, 10)
	linkedFrom(t, routers[0], name, 1)
	creator.nc.Close()
	open := routers[0].fwd.Temporaries
	away := func() { // it comes back at once, and says what it has
		control := peerOf(routers[1], "a").Control
		control.Conn().Abort()
		eventually(t, "the node is back", func() bool {
			a := peerOf(routers[1], "a")
			return a.Control != nil && a.Control != control && a.Synced
		})
	}
	away()
	eventually(t, "it has said what it has", func() bool {
		x := routers[0].fwd.Testing().Temporaries()[name]
		return x != nil && x.Nodes["b"].IsZero() && x.Links == 0
	})
	routers[0].fwd.Testing().ExpireTemporaries(time.Now().Add(time.Hour))
	if !open.Exists(name) {
		t.Fatal("the address is gone, though a node has links to it")
	}
	now := time.Now()
	open.MarkStale("b", now)
	if routers[0].fwd.Testing().ExpireTemporaries(now.Add(forward.TestingStaleLinkTimeout - 1)); !open.Exists(name) {
		t.Fatal("the address is gone too early")
	}
	if routers[0].fwd.Testing().ExpireTemporaries(now.Add(forward.TestingStaleLinkTimeout)); open.Exists(name) {
		t.Fatal("the address is still there")
	}
	away()
	if _, err := rcv.Receive(background(t), nil); !isDeleted(err) {
		t.Errorf("the subscriber is told %v", err)
	}
}

func second[T any](_ T, err error) error { return err }

// A publisher may have the address made, as JMS does, and any link receive from it, at other nodes too.
func TestTemporaryTarget(t *testing.T) {
	routers := start(t, plain, plain)
	for _, last := range []bool{false, true} {
		props := &goamqp.SenderOptions{DynamicAddress: true, TargetCapabilities: []string{"temporary-queue"}}
		if last {
			props.TargetExpiryPolicy = goamqp.ExpiryPolicyLinkDetach
		}
		s, err := session(t, routers[0]).NewSender(background(t), "", props)
		if err != nil {
			t.Fatal(err)
		}
		name := s.Address()
		near, far := receiver(t, routers[0], name, 10), receiver(t, routers[1], name, 10)
		accepts(t, near)
		accepts(t, far)
		reaches(t, routers[0], name, 2)
		for range 3 {
			if err := s.Send(background(t), goamqp.NewMessage([]byte("x")), nil); err != nil {
				t.Fatal(err)
			}
		}
	}
}

// Nothing is kept of a temporary address, and a terminus has no address before one is made for it.
func TestTemporaryRefusals(t *testing.T) {
	r := start(t, plain)[0]
	var e *goamqp.Error
	durable := goamqp.ReceiverOptions{SourceExpiryPolicy: goamqp.ExpiryPolicyNever, SourceDurability: goamqp.DurabilityUnsettledState}
	dynamic := durable
	dynamic.DynamicAddress = true
	for what, err := range map[string]error{
		"durable":           second(session(t, r).NewReceiver(background(t), "_temp/b/x", &durable)),
		"durable, and made": second(session(t, r).NewReceiver(background(t), "", &dynamic)),
	} {
		if !errors.As(err, &e) || e.Condition != goamqp.ErrCondNotAllowed {
			t.Errorf("%s: %v", what, err)
		}
	}
}
