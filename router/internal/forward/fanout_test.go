package forward_test

import (
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/router/internal/wire"
)

func withSelector(text string, credit int32) *goamqp.ReceiverOptions {
	return &goamqp.ReceiverOptions{Credit: credit, Filters: []goamqp.LinkFilter{goamqp.NewSelectorFilter(text)}}
}

func mustReceiver(t *testing.T, s *goamqp.Session, address string, o *goamqp.ReceiverOptions) *goamqp.Receiver {
	t.Helper()
	rcv, err := s.NewReceiver(Background(t), address, o)
	if err != nil {
		t.Fatal(err)
	}
	return rcv
}

// Costly selectors fall behind and lose messages, while a plain subscriber behind the same connection gets them all.
func TestG15CostlySelectorsPayForThemselves(t *testing.T) {
	// Not simulated: the selectors would take no virtual time.
	routers := Start(t, Plain, func(c *router.Config) { c.Memory = 8 << 20 })
	// Together the selectors cost about 200 ms per message, which far exceeds the allowance for one message. Less work
	// would exceed only the allowance per tick, and whether it does depends on the speed of the machine.
	costly := "text LIKE '%" + strings.Repeat("a_", 1000) + "b%'"
	text := strings.Repeat("a", 4000)
	hostile := Session(t, routers[1])
	for range 500 {
		mustReceiver(t, hostile, "#", withSelector(costly, 1))
	}
	bystander := Receiver(t, routers[1], "news", 10)
	s := Sender(t, routers[0], "news", nil)
	Reaches(t, routers[0], "news", 1)
	for i := range 60 {
		m := goamqp.NewMessage([]byte(strconv.Itoa(i)))
		m.ApplicationProperties = map[string]any{"text": text, "padding": make([]byte, 100<<10)}
		mustSend(t, s, m)
		Consume(t, bystander, i, i+1)
	}
	if Metric(t, routers[1], "dropped_total", "work") == 0 {
		t.Error("the connection between the routers waited for the costly selectors")
	}
}

// When interest has filled the routers, a user who holds much of it is refused, also at an edge. Other users are not.
func TestG15InterestIsBounded(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) { c.Memory = 8 << 20 })[0]
		edge := StartEdge(t, "e", nil, r)
		name := func(i int) string { return fmt.Sprintf("%01000d", i) }
		const remote = 7000
		for i := range remote {
			r.Forwarder.Table.SetRemoteInterest("other", name(-i), 1)
		}
		Eventually(t, "the edge has an allowance", func() bool { return edge.Forwarder.Table.InterestAllowance() > 0 })
		for _, at := range []*Router{r, edge} {
			var err error
			ses := Session(t, at)
			for i := 0; i < 500 && err == nil; i++ {
				_, err = ses.NewReceiver(Background(t), name(i), nil)
			}
			if err == nil || !strings.Contains(err.Error(), "raise memory") {
				t.Fatalf("got error %v at %s, want a refusal", err, at.Config.Node)
			}
			q := new(subscriber.Subscriber)
			if _, err := at.Forwarder.Table.Subscribe(name(1000), "alice", q); err != nil {
				t.Fatalf("another user was refused: %v", err)
			}
			at.Forwarder.Table.Unsubscribe(at.Forwarder.Table.Find(name(1000)), q)
		}
		for i := range remote {
			r.Forwarder.Table.SetRemoteInterest("other", name(-i), 0)
		}
		Eventually(t, "the edge has no allowance", func() bool { return edge.Forwarder.Table.InterestAllowance() == 0 })
	})
}

func TestG15PatternShapesAreBounded(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		ses := Session(t, r)
		const segments = 32
		pattern := func(shape int, word string) string {
			return strings.NewReplacer("0", word+".", "1", "*.").Replace(fmt.Sprintf("%0*b#", segments-1, shape))
		}
		var all []*goamqp.Receiver
		for shape := range model.MaxShapeSegments / segments {
			all = append(all, mustReceiver(t, ses, pattern(shape, "a"), nil))
		}
		if _, err := ses.NewReceiver(Background(t), pattern(len(all), "a"), nil); err == nil {
			t.Error("one more shape was accepted")
		}
		mustReceiver(t, ses, pattern(1, "b"), nil) // a known shape

		// More patterns match than the address remembers.
		address := strings.Repeat("a.", segments)
		s := Sender(t, r, address, nil)
		for _, body := range []string{"first", "second"} {
			Send(t, s, body)
			for _, rcv := range all {
				wantFrom(t, rcv, address, body)
			}
		}
	})
}

// Large messages that do not advance leave a link between the routers to the messages of another party.
func TestG15StalledStreamsBlockOnlyTheirFairnessKey(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		patient := func(c *router.Config) {
			c.SubscriberWindow = router.Window{Copies: 1000, Bytes: 16 << 20, Timeout: time.Hour}
		}
		routers := Start(t, patient, patient)
		const stalled = 8
		for i := range stalled {
			address := fmt.Sprint("bob/", i)
			Receiver(t, routers[1], address, 1)
			Reaches(t, routers[0], address, 1)
			publisher := DialRaw(t, routers[0], amqp.RoleSender, address, 1<<20)
			publisher.AwaitCredit()
			publisher.SendAllBut(Large(3<<20), 100)
			Eventually(t, "the message has a link", func() bool { return len(LanesTo(routers[0], "b", wire.LinkStream)) == i+1 })
		}
		bystander := Receiver(t, routers[1], "alice/films", 1)
		Reaches(t, routers[0], "alice/films", 1)
		film := strings.Repeat("x", 3<<20)
		Send(t, Sender(t, routers[0], "alice/films", nil), film)
		wantFrom(t, bystander, "", film)
	})
}
