package clients_test

import (
	"errors"
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

func TestG16ResponderSurvivesItsCallers(t *testing.T) {
	routers := Start(t, Plain, Plain)
	routers = append(routers, StartEdge(t, "edge", NewCutter(), routers[1]))
	for _, caller := range routers {
		for _, responder := range routers {
			t.Run(caller.Config.Node+" calls "+responder.Config.Node, func(t *testing.T) {
				replies := TemporaryReceiver(t, Session(t, caller))
				address := replies.Address()
				idle := Sender(t, responder, address, nil)
				Eventually(t, "a reply is accepted", func() bool { return Is[*goamqp.StateAccepted](Send(t, idle, "reply")) })
				if err := replies.Close(Background(t)); err != nil {
					t.Fatal(err)
				}

				late := Sender(t, responder, address, nil)
				anonymous := Sender(t, responder, "", nil)
				for _, s := range []*goamqp.Sender{idle, late, anonymous} {
					AwaitReleased(t, s, address)
					if err := s.Send(Background(t), AddressedTo(address, "reply"), &goamqp.SendOptions{Settled: true}); err != nil {
						t.Fatal(err)
					}
					AwaitReleased(t, s, address)
				}
			})
		}
	}
}

// A responder that never closes its senders reaches neither the connection's limit on links nor the node's.
func TestG16PastCallersDoNotUseUpLinks(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) {
			c.HandleMax = 32
			c.MaxLinks = 5
		})[0]
		const kept = 8 // a quarter of the handles
		responder := ConnectJMS(t, r, "", "responder")
		for i := range uint32(100) {
			address := fmt.Sprint("_temp/a/gone", i)
			responder.Write(&amqp.Attach{Name: address, Handle: i % (kept + 1), Role: amqp.RoleSender,
				Target: &amqp.Target{Address: address}, InitialDeliveryCount: amqp.Some[uint32](0)})
			if response, _ := NextFrame[*amqp.Attach](responder); response.Target == nil {
				t.Fatalf("sender %d was refused", i)
			}
			if i < kept {
				continue
			}
			oldest := (i - kept) % (kept + 1)
			if d, _ := NextFrame[*amqp.Detach](responder); d.Handle != oldest || !d.Closed || d.Error != nil {
				t.Fatalf("got %+v, want handle %d closed without an error", d, oldest)
			}
			responder.Write(&amqp.Detach{Handle: oldest, Closed: true})
		}
		if n := r.Ledger().Total(account.Links); n != 0 {
			t.Errorf("%d link slots are in use", n)
		}
	})
}

func TestJMSReplyToDeletedAddressIsRejected(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const address = "_temp/a/gone"
		r := Start(t, Plain)[0]
		reply := AddressedTo(address, "reply")
		reply.Annotations = goamqp.Annotations{"x-opt-jms-dest": int8(2)}
		for _, target := range []string{address, ""} {
			err := Sender(t, r, target, nil).Send(Background(t), reply, nil)
			if e, ok := errors.AsType[*goamqp.Error](err); !ok || amqp.Symbol(e.Condition) != amqp.ErrCondNotFound {
				t.Errorf("target %q: got %v, want amqp:not-found", target, err)
			}
		}
	})
}
