package forward_test

import (
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// An anonymous link routes each message by its "to" property, in order, to local and remote receivers.
func TestRelayRoutesEachMessageByItsAddressInOrder(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		const addresses, each = 3, 100
		for i := range addresses {
			name := fmt.Sprint("news.", i)
			reached := 0
			for _, r := range routers {
				rcv := Receiver(t, r, name, 10)
				defer func() {
					for n := range each {
						m, err := rcv.Receive(Background(t), nil)
						if err != nil {
							t.Fatal(err)
						}
						if got := string(m.GetData()); got != fmt.Sprint(name, " ", n) {
							t.Fatalf("%s at %s: got %q, want message %d", name, r.Config.Node, got, n)
						}
						if err := rcv.AcceptMessage(Background(t), m); err != nil {
							t.Fatal(err)
						}
					}
				}()
				reached++
			}
			for _, r := range routers {
				Reaches(t, r, name, reached)
			}
		}
		s := Sender(t, routers[0], "", nil)
		for n := range each {
			for i := range addresses {
				name := fmt.Sprint("news.", i)
				if _, err := s.SendWithReceipt(Background(t), AddressedTo(name, fmt.Sprint(name, " ", n)), nil); err != nil {
					t.Fatal(err)
				}
			}
		}
	})
}

// A relayed message with an invalid address is rejected with the error that an attach would get. If it is presettled,
// the link is detached instead.
func TestRelayRefusesInvalidAddresses(t *testing.T) {
	for name, test := range map[string]struct {
		m    *goamqp.Message
		want goamqp.ErrCond
	}{
		"no properties": {goamqp.NewMessage([]byte("x")), goamqp.ErrCondInvalidField},
		"no address": {&goamqp.Message{Data: [][]byte{nil}, Properties: &goamqp.MessageProperties{MessageID: "1"}},
			goamqp.ErrCondInvalidField},
		"reserved address":          {AddressedTo("$waypoint/1", "x"), goamqp.ErrCondNotFound},
		"deleted temporary address": {AddressedTo("_temp/a/gone", "x"), ""},
		"temporary prefix alone":    {AddressedTo("_temp/", "x"), ""},
		"valid address":             {AddressedTo("news", "x"), ""},
	} {
		SimulateSubtest(t, name, func(t *testing.T) {
			r := Start(t, Plain)[0]
			acceptAll(t, Receiver(t, r, "news", 10))
			s := Sender(t, r, "", nil)
			err := s.Send(Background(t), test.m, nil)
			var e *goamqp.Error
			if (test.want == "" && err != nil) || (test.want != "" && (!errors.As(err, &e) || e.Condition != test.want)) {
				t.Errorf("got %v, want %q", err, test.want)
			}
			if err := s.Send(Background(t), AddressedTo("news", "y"), nil); err != nil {
				t.Errorf("the link has ended: %v", err)
			}
			settled := Sender(t, r, "", &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()})
			err = settled.Send(Background(t), test.m, nil)
			Eventually(t, "the link ends if the address is invalid", func() bool {
				if test.want == "" {
					return err == nil
				}
				err = settled.Send(Background(t), AddressedTo("news", "z"), nil)
				return errors.As(err, &e) && e.Condition == test.want
			})
		})
	}
}

// An address whose consumer settles nothing takes only a quarter of the link's window from the other addresses.
func TestRelayIsNotBlockedByOneAddress(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) { EndToEnd(c); c.LinkCredit = 20 })[0]
		stuck := Receiver(t, r, "stuck", 1000)
		acceptAll(t, Receiver(t, r, "news", 1000))
		s := Sender(t, r, "", nil)
		var unsettled, refused atomic.Int64
		wait := func(receipt goamqp.SendReceipt) {
			state, err := receipt.Wait(t.Context())
			if _, released := state.(*goamqp.StateReleased); err == nil && released {
				refused.Add(1)
			}
			unsettled.Add(-1)
		}
		for range 20 { // all the link's credit
			receipt, err := s.SendWithReceipt(Background(t), AddressedTo("stuck", "x"), nil)
			if err != nil {
				t.Fatal(err)
			}
			unsettled.Add(1)
			go wait(receipt)
		}
		began := time.Now()
		for range 100 {
			if err := s.Send(Background(t), AddressedTo("news", "y"), nil); err != nil {
				t.Fatal(err)
			}
		}
		if time.Since(began) < StuckTimeout/2 {
			t.Error("the other address was never blocked, so the test is ineffective")
		}
		if unsettled.Load() != 20 || refused.Load() != 0 {
			t.Errorf("of 20 messages %d are unsettled and %d released, want 20 and 0", unsettled.Load(), refused.Load())
		}
		for range 3 {
			receipt, err := s.SendWithReceipt(Background(t), AddressedTo("stuck", "x"), nil)
			if err != nil {
				t.Fatal(err)
			}
			if state, err := receipt.Wait(Background(t)); err != nil || state == nil {
				t.Fatal(err)
			} else if _, ok := state.(*goamqp.StateReleased); !ok {
				t.Errorf("got %T for a further message, want released", state)
			}
		}
		// Once the consumer settles its messages, the address accepts new ones.
		for range 20 {
			m, err := stuck.Receive(Background(t), nil)
			if err != nil {
				t.Fatal(err)
			}
			if err := stuck.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
		}
		Eventually(t, "all messages are settled", func() bool { return unsettled.Load() == 0 })
		acceptAll(t, stuck)
		for range 100 {
			if err := s.Send(Background(t), AddressedTo("stuck", "z"), nil); err != nil {
				t.Fatal(err)
			}
		}
		if refused.Load() != 0 {
			t.Errorf("%d of the first 20 messages were released", refused.Load())
		}
		p := anyPublisher(r)
		Eventually(t, "the publisher has its full credit", func() bool { return p.Link.Credit() == 20 })
	})
}
