package router

import (
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/internal/forward"
)

func to(address, body string) *goamqp.Message {
	m := goamqp.NewMessage([]byte(body))
	m.Properties = &goamqp.MessageProperties{To: &address}
	return m
}

// A link without an address takes each message where its properties say, at this node and at others, in order.
func TestRelay(t *testing.T) {
	routers := start(t, plain, plain)
	const addresses, each = 3, 100
	for i := range addresses {
		name := fmt.Sprint("news.", i)
		reached := 0
		for _, r := range routers {
			rcv := receiver(t, r, name, 10)
			defer func() {
				for n := range each {
					m, err := rcv.Receive(background(t), nil)
					if err != nil {
						t.Fatal(err)
					}
					if got := string(m.GetData()); got != fmt.Sprint(name, " ", n) {
						t.Fatalf("%s at %s: %q is message %d", name, r.cfg.Node, got, n)
					}
					if err := rcv.AcceptMessage(background(t), m); err != nil {
						t.Fatal(err)
					}
				}
			}()
			reached++
		}
		for _, r := range routers {
			reaches(t, r, name, reached)
		}
	}
	s := sender(t, routers[0], "", nil)
	for n := range each {
		for i := range addresses {
			name := fmt.Sprint("news.", i)
			if _, err := s.SendWithReceipt(background(t), to(name, fmt.Sprint(name, " ", n)), nil); err != nil {
				t.Fatal(err)
			}
		}
	}
}

// A message whose address can't be published to is rejected with what an attach to it would have been refused with, and ends the link if it
// can't be rejected.
func TestRelayRefuses(t *testing.T) {
	r := start(t, plain)[0]
	accepts(t, receiver(t, r, "news", 10))
	for name, test := range map[string]struct {
		m    *goamqp.Message
		want goamqp.ErrCond
	}{
		"no properties":             {goamqp.NewMessage([]byte("x")), goamqp.ErrCondInvalidField},
		"no address":                {&goamqp.Message{Data: [][]byte{nil}, Properties: &goamqp.MessageProperties{MessageID: "1"}}, goamqp.ErrCondInvalidField},
		"reserved address":          {to("$waypoint/1", "x"), goamqp.ErrCondNotFound},
		"temporary address of late": {to("_temp/a/gone", "x"), goamqp.ErrCondNotFound},
		"temporary address of none": {to("_temp/", "x"), ""},
		"an address":                {to("news", "x"), ""},
	} {
		t.Run(name, func(t *testing.T) {
			s := sender(t, r, "", nil)
			err := s.Send(background(t), test.m, nil)
			var e *goamqp.Error
			if test.want == "" && err != nil || test.want != "" && (!errors.As(err, &e) || e.Condition != test.want) {
				t.Errorf("got %v, want %q", err, test.want)
			}
			if err := s.Send(background(t), to("news", "y"), nil); err != nil {
				t.Errorf("the link is gone: %v", err)
			}
			settled := sender(t, r, "", &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()})
			err = settled.Send(background(t), test.m, nil)
			eventually(t, "the link's end", func() bool {
				if test.want == "" {
					return err == nil
				}
				err = settled.Send(background(t), to("news", "z"), nil)
				return errors.As(err, &e) && e.Condition == test.want
			})
		})
	}
}

// One address that answers nothing costs the others a quarter of the window.
func TestRelayIsNotHeldBack(t *testing.T) {
	mostlyWaits(t)
	r := start(t, func(c *Config) { endToEnd(c); c.LinkCredit = 20 })[0]
	stuck := receiver(t, r, "stuck", 1000)
	accepts(t, receiver(t, r, "news", 1000))
	s := sender(t, r, "", nil)
	var open, refused atomic.Int64
	wait := func(receipt goamqp.SendReceipt) {
		state, err := receipt.Wait(t.Context())
		if _, released := state.(*goamqp.StateReleased); err == nil && released {
			refused.Add(1)
		}
		open.Add(-1)
	}
	for range 20 { // all the credit that there is
		receipt, err := s.SendWithReceipt(background(t), to("stuck", "x"), nil)
		if err != nil {
			t.Fatal(err)
		}
		open.Add(1)
		go wait(receipt)
	}
	began := time.Now()
	for range 100 {
		if err := s.Send(background(t), to("news", "y"), nil); err != nil {
			t.Fatal(err)
		}
	}
	if time.Since(began) < forward.TestingStuckTimeout/2 {
		t.Error("the other address had not to wait: the test tests nothing")
	}
	if open.Load() != 20 || refused.Load() != 0 {
		t.Errorf("of 20 messages %d are open, and %d were refused", open.Load(), refused.Load())
	}
	for range 3 {
		receipt, err := s.SendWithReceipt(background(t), to("stuck", "x"), nil)
		if err != nil {
			t.Fatal(err)
		}
		if state, err := receipt.Wait(background(t)); err != nil || state == nil {
			t.Fatal(err)
		} else if _, ok := state.(*goamqp.StateReleased); !ok {
			t.Errorf("one more is %T", state)
		}
	}
	// What was taken is answered when it is, and then the address takes again.
	for range 20 {
		m, err := stuck.Receive(background(t), nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := stuck.AcceptMessage(background(t), m); err != nil {
			t.Fatal(err)
		}
	}
	eventually(t, "all are answered", func() bool { return open.Load() == 0 })
	accepts(t, stuck)
	for range 100 {
		if err := s.Send(background(t), to("stuck", "z"), nil); err != nil {
			t.Fatal(err)
		}
	}
	if refused.Load() != 0 {
		t.Errorf("%d of those that were taken were released", refused.Load())
	}
	p := anyPublisher(r)
	eventually(t, "the whole window", func() bool { return p.Link.Credit() == 20 })
}

// A relay forgets addresses, and gives them back.
func TestRelayForgetsAddresses(t *testing.T) {
	r := start(t, plain)[0]
	s := sender(t, r, "", nil)
	for i := range 3 * forward.TestingMaxRoutes {
		if err := s.Send(background(t), to(fmt.Sprint("news.", i), "x"), nil); err != nil {
			t.Fatal(err)
		}
	}
	addresses := func() int {
		return len(r.fwd.Testing().Addresses())
	}
	if n := addresses(); n > forward.TestingMaxRoutes {
		t.Errorf("%d addresses are known", n)
	}
	if err := s.Close(background(t)); err != nil {
		t.Fatal(err)
	}
	eventually(t, "no address is known", func() bool { return addresses() == 0 })
}
