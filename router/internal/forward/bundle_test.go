package forward_test

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// numbered returns a message whose body is its number. Selectors see whether that is even.
func numbered(i int) *amqp.Message {
	return &amqp.Message{ApplicationProperties: amqp.Map{{Key: "even", Value: i%2 == 0}}, Value: int64(i)}
}

// sendTogether sends presettled messages in as few writes as the credit allows, so that they form runs.
func sendTogether(t *testing.T, s *endpointtest.Sender, n int, message func(i int) *amqp.Message) {
	var batch endpoint.Batch
	defer batch.Flush()
	for i := range n {
		out := &endpoint.Outgoing{Tail: message(i).Append(nil)}
		if _, err := s.Link.Send(out, &batch); err == nil {
			continue
		}
		batch.Flush()
		if _, err := s.Send(Background(t), out); err != nil {
			t.Error(err)
			return
		}
	}
}

// subscribe attaches a receiver that leaves the settle mode to the router, and gets a credit for each message that it takes.
func subscribe(t *testing.T, r *Router, attach amqp.Attach, credit uint32) *endpointtest.Receiver {
	t.Helper()
	attach.Target = &amqp.Target{}
	rcv, err := DialClient(t, r).StartReceiver(attach, endpointtest.ReceiverOptions{Credit: credit, Replenish: true})
	if err == nil {
		_, err = rcv.Attached(Background(t))
	}
	if err != nil {
		t.Fatal(err)
	}
	synctest.Wait()
	return rcv
}

func source(address string) amqp.Attach {
	return amqp.Attach{Source: &amqp.Source{Address: address}, SndSettleMode: amqp.SenderMixed}
}

// wantNumbers receives the messages from 0 to below end, in steps.
func wantNumbers(t *testing.T, rcv *endpointtest.Receiver, end, step int) {
	t.Helper()
	for want := 0; want < end; want += step {
		m, err := rcv.Receive(Background(t))
		if err != nil || m.Value != int64(want) {
			t.Fatalf("got %+v, %v; want message %d", m, err, want)
		}
		m.Settle(amqp.Accepted{})
	}
}

// The only subscriber sets the publisher's pace, however its messages are split on the way.
func TestG05BundlesReachEveryKindOfSubscriberOnceAndInOrder(t *testing.T) {
	const published = 3000 // more than the credit and the buffer together
	unsettled, small := source("news"), source("news")
	unsettled.SndSettleMode = amqp.SenderUnsettled
	small.MaxMessageSize = 500
	for name, c := range map[string]struct {
		attach    amqp.Attach
		step      int
		atEdge    bool
		noBundles bool
	}{
		"plain":                {attach: source("news"), step: 1},
		"selector":             {attach: endpointtest.WithSelector(source("news"), "even = TRUE"), step: 2, noBundles: true},
		"pattern and selector": {attach: endpointtest.WithSelector(source("news/#"), "even = TRUE"), step: 2, noBundles: true},
		"pattern":              {attach: source("news/#"), step: 1},
		"unsettled":            {attach: unsettled, step: 1},
		"small":                {attach: small, step: 1},
		"edge":                 {attach: source("news"), step: 1, atEdge: true, noBundles: true},
	} {
		SimulateSubtest(t, name, func(t *testing.T) {
			routers, _ := Network(t, 3, [][2]int{{0, 1}, {1, 2}}, NeverIdle)
			last := routers[2]
			if c.atEdge {
				last = StartEdge(t, "e", NewCutter(), last)
			}
			rcv := subscribe(t, last, c.attach, 7)
			s := RawSender(t, DialClient(t, routers[0]), "news", amqp.SenderSettled)
			Reaches(t, routers[0], "news", 1)
			go sendTogether(t, s, published, numbered)
			wantNumbers(t, rcv, published, c.step)

			synctest.Wait()
			if transfers := LanesTo(routers[1], "c", wire.LinkDirect)[0].Deliveries; (transfers == published) != c.noBundles {
				t.Errorf("the router in transit has made %d transfers for %d messages", transfers, published)
			}
			for _, name := range [][]string{{"outcomes_total", "accepted"}, {"delivered_direct_total"}} {
				if got := Metric(t, routers[0], name[0], name[1:]...); got != published {
					t.Errorf("%v is %v, want %d", name, got, published)
				}
			}
			if credit, want := LinkOn(t, routers[0], "news").Credit, routers[0].Config.LinkCredit; int(credit) > want || int(credit) < want/2 {
				t.Errorf("the publisher has %d credits in the end, want about %d", credit, want)
			}
		})
	}
}

func TestG06BuffersAndGapsCountTheMessagesOfBundles(t *testing.T) {
	const published, window = 1000, 100
	small := func(c *router.Config) {
		const overhead = 8 << 10 // so large that the messages' own bytes need only one more
		c.SubscriberWindow = router.Window{Bytes: (window + 1) * overhead, Overhead: overhead, Timeout: Timeout}
	}
	for at := range 2 {
		SimulateSubtest(t, fmt.Sprint("router ", at), func(t *testing.T) {
			routers := Start(t, small, small)
			stopped := subscribe(t, routers[at], source("news"), 0)
			s := RawSender(t, DialClient(t, routers[0]), "news", amqp.SenderSettled)
			Reaches(t, routers[0], "news", 1)
			sendTogether(t, s, window, numbered)
			synctest.Wait() // a bundle is buffered or dropped as a whole, so end the last one that fits
			sendTogether(t, s, published-window, numbered)
			Eventually(t, "the rest is dropped", func() bool { return Metric(t, routers[at], "dropped_total", "window") == published-window })

			stopped.Link.Grant(3, nil)
			wantNumbers(t, stopped, window, 1)
			go sendTogether(t, s, published, numbered)
			wantNumbers(t, stopped, published, 1)
		})
	}
}

func TestG19BurstOfSmallMessagesFitsTheDefaultBuffers(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const burst = 12_000
		r := Start(t, Plain)[0]
		for _, from := range []amqp.Source{{Address: "news"}, {Dynamic: true}} {
			rcv := subscribe(t, r, amqp.Attach{Source: &from, SndSettleMode: amqp.SenderMixed}, 0)
			sendTogether(t, RawSender(t, DialClient(t, r), rcv.Link.Remote().Source.Address, amqp.SenderSettled), burst, numbered)
			time.Sleep(time.Minute)
			rcv.Link.Grant(burst, nil)
			wantNumbers(t, rcv, burst, 1)
		}
	})
}

func TestG06ABundleReportsAGap(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) {
			c.SubscriberWindow = router.Window{Copies: 10, Bytes: 1 << 20, Timeout: Timeout}
		})[0]
		rcv := subscribe(t, r, source("news"), 1)
		s := RawSender(t, DialClient(t, r), "news", amqp.SenderSettled)
		sendTogether(t, s, 11, numbered)
		synctest.Wait() // a bundle is buffered or dropped as a whole, so end the last one that fits
		sendTogether(t, s, 39, numbered)
		Eventually(t, "the subscriber is idle", func() bool { return Metric(t, r, "dropped_total", "window") == 39 })
		for want, gap := range []string{"<nil>", "[{messages 39} {total 39} {address news} {causes [{window 39}]}]", "<nil>"} {
			m, err := rcv.Receive(Background(t))
			if err != nil {
				t.Fatal(err)
			}
			if got, _ := m.MessageAnnotations.Get(string(AnnotationGap)); m.Value != int64(want) || fmt.Sprint(got) != gap {
				t.Errorf("got message %v with the gap %v, want %d with %s", m.Value, got, want, gap)
			}
		}
	})
}

// A message that cannot join a run must not overtake it.
func TestG03OtherMessagesKeepTheirPlaceAmongBundles(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, NeverIdle, NeverIdle)
		rcv := subscribe(t, routers[1], source("news"), 1000)
		s := RawSender(t, DialClient(t, routers[0]), "news", amqp.SenderSettled)
		Reaches(t, routers[0], "news", 1)
		sendTogether(t, s, 200, func(i int) *amqp.Message {
			m := numbered(i)
			switch i % 20 {
			case 5:
				m.MessageAnnotations = amqp.Map{{Key: AnnotationGap, Value: "forged"}}
			case 15:
				m.Properties = &amqp.Properties{Subject: string(make([]byte, wire.MaxBundleMessageLen))}
			}
			return m
		})
		for want := range 200 {
			m, err := rcv.Receive(Background(t))
			if err != nil || m.Value != int64(want) || len(m.MessageAnnotations) > 0 {
				t.Fatalf("got %+v, %v; want message %d without annotations", m, err, want)
			}
		}
	})
}

func TestG13EachMessageOfABundleFromALimitedRouterIsChecked(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		state, guard := auth.NewState(), auth.NewGuard(auth.Config{Node: "b", Members: []string{"b"}})
		state.Routers["a"] = &auth.Grant{Interior: true, Users: []string{"alice"}, Addresses: []string{"#"}}
		if err := guard.Update(state.Encode(), false); err != nil {
			t.Fatal(err)
		}
		routers, _ := Network(t, 2, [][2]int{{0, 1}}, func(c *router.Config) {
			if c.Node == "b" {
				c.Guard = guard
			}
		})
		rcv := subscribe(t, routers[1], source("news"), 1000)
		s := RawSender(t, DialClient(t, routers[0]), "news", amqp.SenderSettled)
		Reaches(t, routers[0], "news", 1)
		sendTogether(t, s, 100, func(i int) *amqp.Message {
			m := numbered(i)
			m.Properties = &amqp.Properties{UserID: []byte([]string{"alice", "mallory"}[i%2])}
			return m
		})
		wantNumbers(t, rcv, 100, 2)
		if transfers := LanesTo(routers[0], "b", wire.LinkDirect)[0].Deliveries; transfers > 10 {
			t.Errorf("the messages took %d transfers, so they were not in runs", transfers)
		}
	})
}
