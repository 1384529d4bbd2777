package forward_test

import (
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

func delayedMessage(body string, key string, value any) *goamqp.Message {
	m := goamqp.NewMessage([]byte(body))
	m.Annotations = goamqp.Annotations{key: value}
	return m
}

// Wherever publisher and subscriber are, a delayed message comes once, not early, and lets later messages pass.
func TestG11DelayHoldsDirectCopies(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		e := BuildEdge(t, "e", NewCutter(), routers[0])
		RunEdge(t, e)
		presettled := &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()}
		for name, c := range map[string]struct {
			from, to *Router
			options  *goamqp.SenderOptions
		}{
			"local":      {routers[0], routers[0], nil},
			"presettled": {routers[0], routers[0], presettled},
			"remote":     {routers[0], routers[1], nil},
			"edge":       {e, e, nil},
		} {
			r := Receiver(t, c.to, name, 10)
			if c.from == routers[0] {
				Reaches(t, routers[0], name, 1)
			}
			s, due := Sender(t, c.from, name, c.options), time.Now().Add(150*time.Millisecond)
			for _, m := range []*goamqp.Message{
				delayedMessage("much later", "x-opt-delivery-delay", int64(3_600_000)),
				delayedMessage("later", "x-opt-delivery-time", due.UnixMilli()),
			} {
				if err := s.Send(Background(t), m, nil); err != nil {
					t.Fatal(name, err)
				}
			}
			if got := Text(Receive(t, r)); got != "later" || time.Now().UnixMilli() < due.UnixMilli() {
				t.Errorf("%s: got %q, %v before its time", name, got, time.Until(due))
			}
			if err := s.Send(Background(t), goamqp.NewMessage([]byte("now")), nil); err != nil {
				t.Fatal(name, err)
			}
			if got := Text(Receive(t, r)); got != "now" {
				t.Errorf("%s: got %q, want the message without a delay", name, got)
			}
		}
	})
}

func TestG11DelayIsRefusedWhereItCannotWork(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, EndToEnd)[0]
		Receiver(t, r, "a", 10)
		for want, value := range map[string]any{
			`x-opt-delivery-delay is "-1"`: int64(-1), `x-opt-delivery-delay is "soon"`: "soon", "(settlement)": uint32(1000),
		} {
			err := Sender(t, r, "a", nil).Send(Background(t), delayedMessage("x", "x-opt-delivery-delay", value), nil)
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("delay %v: got %v, want an error with %s", value, err, want)
			}
		}
	})
}

func TestG07DelayedCopiesAreBounded(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) { c.Memory = 32 << 20 })[0]
		Receiver(t, r, "a", 10)
		s, m := Sender(t, r, "a", nil), delayedMessage(strings.Repeat("x", 500<<10), "x-opt-delivery-delay", int64(3_600_000))
		for range 9 { // more than an eighth
			if err := s.Send(Background(t), m, nil); err != nil {
				if !strings.Contains(err.Error(), "no more memory for delayed messages") {
					t.Error(err)
				}
				return
			}
		}
		t.Error("all messages were accepted")
	})
}
