package forward_test

import (
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/naming"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// Every node routes to a temporary address by its name alone. No interest is advertised for it.
func TestTemporaryAddressIsRoutedByItsNameAlone(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, EndToEnd, EndToEnd, EndToEnd)
		rcv := TemporaryReceiver(t, Session(t, routers[0]))
		name := rcv.Address()
		if !strings.HasPrefix(name, "_temp/a/") {
			t.Fatalf("the address is %q", name)
		}
		for i, r := range routers {
			for _, target := range []string{name, ""} {
				s := Sender(t, r, target, nil)
				receipt, err := s.SendWithReceipt(Background(t), AddressedTo(name, r.Config.Node), nil)
				if err != nil {
					t.Fatal(err)
				}
				m, err := rcv.Receive(Background(t), nil)
				if err != nil {
					t.Fatalf("from %s: %v", r.Config.Node, err)
				}
				if string(m.GetData()) != r.Config.Node {
					t.Errorf("from %s: %q", r.Config.Node, m.GetData())
				}
				if err := rcv.RejectMessage(Background(t), m, &goamqp.Error{Condition: "test:no"}); err != nil {
					t.Fatal(err)
				}
				if state, err := receipt.Wait(Background(t)); err != nil {
					t.Fatal(err)
				} else if _, ok := state.(*goamqp.StateRejected); !ok {
					t.Errorf("the publisher got %T, want rejected", state)
				}
			}
			if i > 0 {
				if nodes, _ := r.Forwarder.Table.Receivers(name); len(nodes) > 0 {
					t.Errorf("%s has remote interest in %s", r.Config.Node, name)
				}
			}
		}
	})
}

// A temporary address is deleted with the link that created it. All nodes then release messages to it.
func TestTemporaryAddressEnds(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		rcv := TemporaryReceiver(t, Session(t, routers[0]))
		name := rcv.Address()
		all := []*goamqp.Sender{Sender(t, routers[0], name, nil), Sender(t, routers[1], name, nil)}
		if err := rcv.Close(Background(t)); err != nil {
			t.Fatal(err)
		}
		for _, s := range all {
			AwaitReleased(t, s, name)
		}
		var refused *goamqp.Error
		_, err := Session(t, routers[0]).NewReceiver(Background(t), name, nil)
		if !errors.As(err, &refused) || refused.Condition != goamqp.ErrCondNotFound {
			t.Errorf("a new subscriber: %v", err)
		}
		if routers[0].Forwarder.Temporaries.Exists(name) {
			t.Error("the address is left")
		}
	})
}

func isDeleted(err error) bool {
	var e *goamqp.LinkError
	return errors.As(err, &e) && e.RemoteErr != nil && e.RemoteErr.Condition == goamqp.ErrCondResourceDeleted
}

// The lifetime policies (3.5.10 to 3.5.13) count links on all nodes. Those that depend on messages behave as if there
// were none.
func TestLifetimePoliciesCountLinksOnAllNodes(t *testing.T) {
	for policy, stays := range map[uint64]bool{
		amqp.CodeDeleteOnClose: false, amqp.CodeDeleteOnNoMessages: false, amqp.CodeDeleteOnNoLinks: true,
		amqp.CodeDeleteOnNoLinksOrMessages: true,
	} {
		SimulateSubtest(t, fmt.Sprintf("%#x", policy), func(t *testing.T) {
			routers := Start(t, Plain, Plain, Plain)
			lifetime := map[amqp.Symbol]any{"lifetime-policy": amqp.Described{Descriptor: policy, Value: []any{}}}
			creator := DialRawSource(t, routers[0], amqp.RoleReceiver, &amqp.Source{Dynamic: true, DynamicNodeProperties: lifetime}, 10)
			response, _ := NextFrame[*amqp.Attach](creator)
			if !reflect.DeepEqual(response.Source.DynamicNodeProperties, lifetime) {
				t.Errorf("got dynamic-node-properties %v", response.Source.DynamicNodeProperties)
			}
			name := response.Source.Address
			rcv, publisher := Receiver(t, routers[1], name, 10), Sender(t, routers[2], name, nil)
			awaitLinkingNodes(t, routers[0], name, 2)
			creator.Nc.Close()
			if !stays {
				if _, err := rcv.Receive(Background(t), nil); !isDeleted(err) {
					t.Errorf("the subscriber got %v, want amqp:resource-deleted", err)
				}
				AwaitReleased(t, publisher, name)
				return
			}
			Reaches(t, routers[0], name, 1)
			acceptAll(t, rcv)
			if err := publisher.Send(Background(t), AddressedTo(name, "x"), nil); err != nil {
				t.Fatal(err)
			}
			if err := publisher.Close(Background(t)); err != nil {
				t.Fatal(err)
			}
			awaitLinkingNodes(t, routers[0], name, 1)
			if err := rcv.Close(Background(t)); err != nil {
				t.Fatal(err)
			}
			Eventually(t, "the address is deleted", func() bool { return !routers[0].Forwarder.Temporaries.Exists(name) })
		})
	}
}

// The lifetime policies also hold across edges, including edges that fail over.
func TestLifetimePoliciesHoldAcrossEdges(t *testing.T) {
	const e, f = 3, 4 // edges; e connects to a or b, and f to b or c
	for name, at := range map[string]struct{ creator, subscriber, publisher int }{
		"on an edge, linked from an interior router and another edge": {e, 2, f},
		"on an edge, linked from its parent and another edge":         {f, e, 1},
		"on an interior router, linked from two edges":                {2, e, f},
	} {
		for policy, stays := range map[uint64]bool{amqp.CodeDeleteOnClose: false, amqp.CodeDeleteOnNoLinks: true} {
			for _, moves := range []bool{false, true} {
				SimulateSubtest(t, fmt.Sprint(name, ", survives: ", stays, ", failover: ", moves), func(t *testing.T) {
					c, all := NewCutter(), Start(t, Plain, Plain, Plain)
					all = append(all, StartEdge(t, "e", c, all[0], all[1]), StartEdge(t, "f", c, all[1], all[2]))
					lifetime := map[amqp.Symbol]any{"lifetime-policy": amqp.Described{Descriptor: policy, Value: []any{}}}
					creator := DialRawSource(t, all[at.creator], amqp.RoleReceiver,
						&amqp.Source{Dynamic: true, DynamicNodeProperties: lifetime}, 10)
					response, _ := NextFrame[*amqp.Attach](creator)
					name := response.Source.Address
					rcv, publisher := Receiver(t, all[at.subscriber], name, 10), Sender(t, all[at.publisher], name, nil)
					awaitRemoteLinks(t, all[at.creator], name)
					if moves {
						c.Set(all[e], all[0], true)
						c.Set(all[f], all[1], true)
						Eventually(t, "both edges have failed over",
							func() bool { return all[e].Parent() == "b" && all[f].Parent() == "c" })
						awaitRemoteLinks(t, all[at.creator], name)
					}
					creator.Nc.Close()
					if !stays {
						if _, err := rcv.Receive(Background(t), nil); !isDeleted(err) {
							t.Errorf("the subscriber got %v, want amqp:resource-deleted", err)
						}
						AwaitReleased(t, publisher, name)
						return
					}
					temporaries := all[at.creator].Forwarder.Temporaries
					Eventually(t, "the creator has disconnected", func() bool {
						return ConnectionCount(all[at.creator]) == EdgeCount(all[at.creator])
					})
					if !temporaries.Exists(name) {
						t.Fatal("the address is deleted")
					}
					if err := rcv.Close(Background(t)); err != nil {
						t.Fatal(err)
					}
					if err := publisher.Close(Background(t)); err != nil {
						t.Fatal(err)
					}
					if !moves { // After a failover, the links of the lost connections still count for a while.
						Eventually(t, "the address is deleted", func() bool { return !temporaries.Exists(name) })
					}
				})
			}
		}
	}
}

// The interior router accepts an edge's link to another node's temporary address, and detaches it on learning that the
// address is gone. The edge must answer the publishes that were in flight, and not attach again to resend them.
func TestEdgeAnswersPublishesToDeletedAddresses(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		e := StartEdge(t, "e", NewCutter(), routers[0])
		s, ctx := Sender(t, e, "", nil), Background(t)
		for i := range 200 {
			receipt, err := s.SendWithReceipt(ctx, AddressedTo(fmt.Sprint(naming.TemporaryPrefix, "b/gone", i), "x"), nil)
			if err != nil {
				t.Fatal(err)
			}
			if state, err := receipt.Wait(ctx); err != nil {
				t.Fatalf("publish %d: %v", i, err)
			} else if _, accepted := state.(*goamqp.StateAccepted); accepted {
				t.Fatalf("publish %d was accepted", i)
			}
		}
	})
}

// An address whose only links are at an edge survives the edge's failover.
func TestTemporaryAddressSurvivesEdgeFailover(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		c, routers := NewCutter(), Start(t, Plain, Plain, Plain)
		e := StartEdge(t, "e", c, routers[0], routers[1])
		lifetime := map[amqp.Symbol]any{"lifetime-policy": amqp.Described{Descriptor: amqp.CodeDeleteOnNoLinks, Value: []any{}}}
		creator := DialRawSource(t, routers[2], amqp.RoleReceiver, &amqp.Source{Dynamic: true, DynamicNodeProperties: lifetime}, 10)
		response, _ := NextFrame[*amqp.Attach](creator)
		name := response.Source.Address
		s := Sender(t, e, name, nil)
		awaitLinkingNodes(t, routers[2], name, 1)
		creator.Nc.Close()
		Eventually(t, "the creator has disconnected", func() bool { return ConnectionCount(routers[2]) == 0 })
		c.Set(e, routers[0], true)
		awaitLinkingNodes(t, routers[2], name, 2) // the lost connection still counts for a while
		if err := s.Close(Background(t)); err != nil {
			t.Fatal(err)
		}
		awaitLinkingNodes(t, routers[2], name, 1)
	})
}

// An edge's temporary address survives the edge's return to its preferred parent if it has remote links, and is deleted
// with the last of them.
func TestTemporaryAddressSurvivesEdgeFailback(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		c, a := NewCutter(), Build(t, Plain)[0]
		// b is not connected to a, so nothing but the edge's return prompts a to report its links
		b := Start(t, func(c *router.Config) { c.Node = "b" })[0]
		Run(t, []*Router{a})
		e := BuildEdge(t, "e", c, a, b)
		e.Uplink.Testing().SetFailbackInterval(100 * time.Millisecond)
		c.Set(e, a, true)
		RunEdge(t, e)
		lifetime := map[amqp.Symbol]any{"lifetime-policy": amqp.Described{Descriptor: amqp.CodeDeleteOnNoLinks, Value: []any{}}}
		creator := DialRawSource(t, e, amqp.RoleReceiver, &amqp.Source{Dynamic: true, DynamicNodeProperties: lifetime}, 10)
		response, _ := NextFrame[*amqp.Attach](creator)
		name := response.Source.Address
		r := Receiver(t, a, name, 10)
		Receiver(t, b, name, 10)
		awaitRemoteLinks(t, e, name)
		creator.Nc.Close()
		Eventually(t, "the creator has disconnected", func() bool { return ConnectionCount(e) == 0 })
		c.Set(e, a, false)
		Eventually(t, "the edge has failed back", func() bool { return e.Parent() == "a" })
		awaitRemoteLinks(t, e, name)
		e.Forwarder.Tick(time.Now().Add(time.Hour))
		if !e.Forwarder.Temporaries.Exists(name) {
			t.Fatal("the address was deleted although it has a link")
		}
		if err := r.Close(Background(t)); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the address is deleted", func() bool { return !e.Forwarder.Temporaries.Exists(name) })
	})
}

// If a temporary address is deleted while its edge is disconnected, the remote links to it end when the edge
// reconnects.
func TestTemporaryAddressEndsOnDisconnectedEdge(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		c, routers := NewCutter(), Start(t, Plain, Plain)
		e := StartEdge(t, "e", c, routers[0])
		creator, err := DialAMQP(t, e.Config.Clients, nil)
		if err != nil {
			t.Fatal(err)
		}
		s, err := creator.NewSession(Background(t), nil)
		if err != nil {
			t.Fatal(err)
		}
		name := TemporaryReceiver(t, s).Address()
		var elsewhere []*goamqp.Receiver
		for _, r := range routers {
			elsewhere = append(elsewhere, Receiver(t, r, name, 10))
		}
		awaitRemoteLinks(t, e, name)
		c.Set(e, routers[0], true)
		Eventually(t, "the edge is disconnected", func() bool { return e.Parent() == "" })
		creator.Close()
		Eventually(t, "the address is deleted", func() bool { return !e.Forwarder.Temporaries.Exists(name) })
		c.Set(e, routers[0], false)
		for i, r := range elsewhere {
			if _, err := r.Receive(Background(t), nil); !isDeleted(err) {
				t.Errorf("the receiver at node %d got %v, want amqp:resource-deleted", i, err)
			}
		}
	})
}

// awaitRemoteLinks waits until a temporary address has links on other nodes, and the record of them is not stale.
func awaitRemoteLinks(t *testing.T, r *Router, name string) {
	t.Helper()
	Eventually(t, "the address has remote links", func() bool {
		_, confirmed := r.Forwarder.Temporaries.Links(name)
		if r.Uplink != nil { // previous parents still count for a while
			return confirmed[r.Uplink.Testing().ConnID()]
		}
		return len(confirmed) > 0 && !slices.Contains(slices.Collect(maps.Values(confirmed)), false)
	})
}

// awaitLinkingNodes waits until a temporary address has links on the given number of other nodes.
func awaitLinkingNodes(t *testing.T, r *Router, name string, nodes int) {
	t.Helper()
	Eventually(t, fmt.Sprint(nodes, " nodes have links"), func() bool {
		_, confirmed := r.Forwarder.Temporaries.Links(name)
		return len(confirmed) == nodes
	})
}

// The links of a node that disconnects briefly keep an address alive. After the timeout the address is deleted, and the
// node's links end when it reconnects.
func TestDisconnectedNodeKeepsATemporaryAddressUntilTheTimeout(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		lifetime := map[amqp.Symbol]any{"lifetime-policy": amqp.Described{Descriptor: amqp.CodeDeleteOnNoLinks, Value: []any{}}}
		creator := DialRawSource(t, routers[0], amqp.RoleReceiver, &amqp.Source{Dynamic: true, DynamicNodeProperties: lifetime}, 10)
		response, _ := NextFrame[*amqp.Attach](creator)
		name := response.Source.Address
		rcv := Receiver(t, routers[1], name, 10)
		awaitLinkingNodes(t, routers[0], name, 1)
		creator.Nc.Close()
		temporaries := routers[0].Forwarder.Temporaries
		reconnect := func() { // the node reconnects immediately and reports its links
			control := PeerOf(routers[1], "a").Control
			control.Conn().Abort()
			Eventually(t, "the node has reconnected", func() bool {
				a := PeerOf(routers[1], "a")
				return a.Control != nil && a.Control != control && a.Synced
			})
		}
		reconnect()
		Eventually(t, "the node has reported its links", func() bool {
			local, confirmed := temporaries.Links(name)
			return confirmed["b"] && local == 0
		})
		routers[0].Forwarder.Tick(time.Now().Add(time.Hour))
		if !temporaries.Exists(name) {
			t.Fatal("the address was deleted although a node has links to it")
		}
		now := time.Now()
		temporaries.MarkStale("b", now)
		if routers[0].Forwarder.Tick(now.Add(StaleLinkTimeout - 1)); !temporaries.Exists(name) {
			t.Fatal("the address was deleted before the timeout")
		}
		if routers[0].Forwarder.Tick(now.Add(StaleLinkTimeout)); temporaries.Exists(name) {
			t.Fatal("the address was not deleted after the timeout")
		}
		reconnect()
		if _, err := rcv.Receive(Background(t), nil); !isDeleted(err) {
			t.Errorf("the subscriber got %v, want amqp:resource-deleted", err)
		}
	})
}

func errOf[T any](_ T, err error) error { return err }

// A sender may create a temporary address, as JMS does, and receivers on any node may attach to it.
func TestSenderCreatesATemporaryAddressThatAnyNodeCanUse(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		for _, last := range []bool{false, true} {
			props := &goamqp.SenderOptions{DynamicAddress: true}
			if last {
				props.TargetExpiryPolicy = goamqp.ExpiryPolicyLinkDetach
			}
			s, err := Session(t, routers[0]).NewSender(Background(t), "", props)
			if err != nil {
				t.Fatal(err)
			}
			name := s.Address()
			near, far := Receiver(t, routers[0], name, 10), Receiver(t, routers[1], name, 10)
			acceptAll(t, near)
			acceptAll(t, far)
			Reaches(t, routers[0], name, 2)
			for range 3 {
				if err := s.Send(Background(t), goamqp.NewMessage([]byte("x")), nil); err != nil {
					t.Fatal(err)
				}
			}
		}
	})
}

// A temporary address cannot have a durable subscription, whether it exists or is requested by the same attach.
func TestTemporaryAddressRefusesDurableSubscriptions(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		var e *goamqp.Error
		durable := goamqp.ReceiverOptions{SourceExpiryPolicy: goamqp.ExpiryPolicyNever, SourceDurability: goamqp.DurabilityUnsettledState}
		dynamic := durable
		dynamic.DynamicAddress = true
		for what, err := range map[string]error{
			"durable":             errOf(Session(t, r).NewReceiver(Background(t), "_temp/b/x", &durable)),
			"durable and dynamic": errOf(Session(t, r).NewReceiver(Background(t), "", &dynamic)),
		} {
			if !errors.As(err, &e) || e.Condition != goamqp.ErrCondNotAllowed {
				t.Errorf("%s: %v", what, err)
			}
		}
	})
}
