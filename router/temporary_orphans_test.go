package router

import (
	"errors"
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
)

// awaitReleased waits until messages to an address are released. The link must stay attached.
func awaitReleased(t *testing.T, s *goamqp.Sender, address string) {
	t.Helper()
	eventually(t, "a reply is released", func() bool {
		receipt, err := s.SendWithReceipt(background(t), to(address, "reply"), nil)
		if err != nil {
			t.Fatalf("the responder's link has ended: %v", err)
		}
		state, err := receipt.Wait(background(t))
		if err != nil {
			t.Fatalf("the responder's link has ended: %v", err)
		}
		return is[*goamqp.StateReleased](state)
	})
}

func TestG16ResponderSurvivesItsCallers(t *testing.T) {
	routers := start(t, plain, plain)
	routers = append(routers, startEdge(t, "edge", newCutter(), routers[1]))
	for _, caller := range routers {
		for _, responder := range routers {
			t.Run(caller.cfg.Node+" calls "+responder.cfg.Node, func(t *testing.T) {
				replies := temporaryReceiver(t, session(t, caller))
				address := replies.Address()
				idle := sender(t, responder, address, nil)
				eventually(t, "a reply is accepted", func() bool { return is[*goamqp.StateAccepted](send(t, idle, "reply")) })
				if err := replies.Close(background(t)); err != nil {
					t.Fatal(err)
				}

				late := sender(t, responder, address, nil)
				anonymous := sender(t, responder, "", nil)
				for _, s := range []*goamqp.Sender{idle, late, anonymous} {
					awaitReleased(t, s, address)
					if err := s.Send(background(t), to(address, "reply"), &goamqp.SendOptions{Settled: true}); err != nil {
						t.Fatal(err)
					}
					awaitReleased(t, s, address)
				}
			})
		}
	}
}

// A responder that never closes its senders reaches neither the connection's limit on links nor the node's.
func TestG16PastCallersDoNotUseUpLinks(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, func(c *Config) {
			c.HandleMax = 32
			c.MaxLinks = 5
		})[0]
		const kept = 8 // a quarter of the handles
		responder := connectJMS(t, r, "", "responder")
		for i := range uint32(100) {
			address := fmt.Sprint("_temp/a/gone", i)
			responder.write(&amqp.Attach{Name: address, Handle: i % (kept + 1), Role: amqp.RoleSender,
				Target: &amqp.Target{Address: address}, InitialDeliveryCount: amqp.Some[uint32](0)})
			if response, _ := next[*amqp.Attach](responder); response.Target == nil {
				t.Fatalf("sender %d was refused", i)
			}
			if i < kept {
				continue
			}
			oldest := (i - kept) % (kept + 1)
			if d, _ := next[*amqp.Detach](responder); d.Handle != oldest || !d.Closed || d.Error != nil {
				t.Fatalf("got %+v, want handle %d closed without an error", d, oldest)
			}
			responder.write(&amqp.Detach{Handle: oldest, Closed: true})
		}
		if n := r.ledger.Total(account.Links); n != 0 {
			t.Errorf("%d link slots are in use", n)
		}
	})
}

func TestJMSReplyToDeletedAddressIsRejected(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const address = "_temp/a/gone"
		r := start(t, plain)[0]
		reply := to(address, "reply")
		reply.Annotations = goamqp.Annotations{"x-opt-jms-dest": int8(2)}
		for _, target := range []string{address, ""} {
			err := sender(t, r, target, nil).Send(background(t), reply, nil)
			if e, ok := errors.AsType[*goamqp.Error](err); !ok || amqp.Symbol(e.Condition) != amqp.ErrCondNotFound {
				t.Errorf("target %q: got %v, want amqp:not-found", target, err)
			}
		}
	})
}
