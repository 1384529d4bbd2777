package clients_test

import (
	"errors"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/internal/clients"
	"github.com/posthouse/posthouse/router/internal/naming"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// createTemporary attaches the link with which Qpid JMS creates a temporary destination, and returns the address.
func createTemporary(w *RawConn, handle uint32, capability amqp.Symbol) string {
	w.T.Helper()
	w.Write(&amqp.Attach{Name: "creator", Handle: handle, Role: amqp.RoleSender, Source: &amqp.Source{},
		InitialDeliveryCount: amqp.Some(uint32(0)), Target: &amqp.Target{
			Dynamic: true, ExpiryPolicy: amqp.ExpireLinkDetach, Capabilities: []amqp.Symbol{capability},
			DynamicNodeProperties: map[amqp.Symbol]any{"lifetime-policy": amqp.Described{Descriptor: amqp.CodeDeleteOnClose, Value: []any{}}},
		}})
	a, _ := NextFrame[*amqp.Attach](w)
	if a.Target == nil {
		return ""
	}
	return a.Target.Address
}

// attachConsumer attaches a receiver with credit, and returns the source of the response.
func attachConsumer(w *RawConn, handle uint32, source *amqp.Source) *amqp.Source {
	w.T.Helper()
	w.Write(&amqp.Attach{Name: string(rune('a' + handle)), Handle: handle, Role: amqp.RoleReceiver, Source: source, Target: &amqp.Target{}})
	a, _ := NextFrame[*amqp.Attach](w)
	w.Write(&amqp.Flow{IncomingWindow: 2047, OutgoingWindow: 1 << 30, NextOutgoingID: w.NextID, Handle: amqp.Some(handle),
		DeliveryCount: amqp.Some(uint32(0)), LinkCredit: amqp.Some(uint32(1000))})
	return a.Source
}

func detachLink(w *RawConn, handle uint32, closed bool) *amqp.Error {
	w.T.Helper()
	w.Write(&amqp.Detach{Handle: handle, Closed: closed})
	d, _ := NextFrame[*amqp.Detach](w)
	return d.Error
}

func TestOnlyItsConnectionReceivesFromTemporaryDestination(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		routers = append(routers, StartEdge(t, "edge", NewCutter(), routers[1]))
		for _, capability := range []amqp.Symbol{clients.CapabilityTemporaryQueue, clients.CapabilityTemporaryTopic} {
			for _, home := range []*Router{routers[0], routers[2]} {
				w := ConnectJMS(t, home, "", string(capability)+home.Config.Node)
				address := createTemporary(w, 0, capability)
				attachConsumer(w, 1, &amqp.Source{Address: address, Capabilities: []amqp.Symbol{capability}})
				for _, r := range routers {
					var e *goamqp.Error
					if _, err := Session(t, r).NewReceiver(Background(t), address, nil); !errors.As(err, &e) ||
						e.Condition != goamqp.ErrCondResourceLocked {
						t.Fatalf("another connection's receiver at %s got %v, want amqp:resource-locked", r.Config.Node, err)
					}
					s := Sender(t, r, address, nil)
					Eventually(t, "the edge is known", func() bool { return Is[*goamqp.StateAccepted](Send(t, s, "x")) })
					NextFrame[*amqp.Transfer](w)
				}
			}
		}
	})
}

func TestTemporaryDestinationLastsUntilClosedOrDisconnected(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) { c.MaxLinks = 5 })[0]
		exists := r.Forwarder.Temporaries.Exists
		w := ConnectJMS(t, r, "", "app")

		address := createTemporary(w, 0, clients.CapabilityTemporaryQueue)
		if err := detachLink(w, 0, true); err != nil || exists(address) {
			t.Fatalf("after a closing detach: error %v, exists %t", err, exists(address))
		}
		w.Write(&amqp.Attach{Name: "late", Role: amqp.RoleReceiver, Source: &amqp.Source{Address: address}})
		if d, _ := NextFrame[*amqp.Detach](w); d.Error == nil || d.Error.Condition != naming.ErrTemporaryDeleted(address).Condition {
			t.Fatalf("a receiver on the deleted address got %v", d.Error)
		}
		w.Write(&amqp.Detach{Closed: true})

		address = createTemporary(w, 0, clients.CapabilityTemporaryQueue)
		if err := detachLink(w, 0, false); err != nil || !exists(address) {
			t.Fatalf("after a non-closing detach: error %v, exists %t", err, exists(address))
		}
		s := Sender(t, r, address, nil)
		Send(t, s, "buffered")
		s.Close(Background(t))
		attachConsumer(w, 1, &amqp.Source{Address: address})
		NextFrame[*amqp.Transfer](w)
		closeCreator := func() *amqp.Error {
			w.Write(&amqp.Attach{Name: "creator", Role: amqp.RoleSender, Target: &amqp.Target{Address: address},
				InitialDeliveryCount: amqp.Some(uint32(0))})
			return detachLink(w, 0, true)
		}
		if err := closeCreator(); err == nil || err.Condition != amqp.ErrCondResourceLocked || !exists(address) {
			t.Fatalf("deletion while in use: error %v, exists %t", err, exists(address))
		}
		if detachLink(w, 1, true); !exists(address) {
			t.Fatal("the address ended with its last link")
		}
		if err := closeCreator(); err != nil || exists(address) {
			t.Fatalf("deletion by the reattached link: error %v, exists %t", err, exists(address))
		}

		// Addresses without links count against the limit, outlive their session, and end with the connection.
		var all []string
		for range r.Config.MaxLinks - 1 {
			all = append(all, createTemporary(w, 0, clients.CapabilityTemporaryTopic))
			detachLink(w, 0, false)
		}
		if createTemporary(w, 0, clients.CapabilityTemporaryTopic) != "" {
			t.Error("an address was created beyond the limit")
		}
		w.Write(&amqp.End{})
		if NextFrame[*amqp.End](w); all[3] == "" || !exists(all[3]) {
			t.Errorf("address %q did not outlive its session", all[3])
		}
		w.Nc.Close()
		Eventually(t, "all is released", func() bool { return r.Forwarder.Table.Len() == 0 && r.Ledger().Total(account.Links) == 0 })
	})
}
