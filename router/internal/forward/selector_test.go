package forward_test

import (
	"strconv"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/store"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// Each subscriber, on any node, gets the messages that match its selector. A message that matches none counts as
// unrouted.
func TestSubscribersGetOnlyMessagesThatMatchTheirSelector(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		const address = "paint"
		selecting := func(r *Router, text string) *goamqp.Receiver {
			t.Helper()
			rcv, err := Session(t, r).NewReceiver(Background(t), address,
				&goamqp.ReceiverOptions{Credit: 100, Filters: []goamqp.LinkFilter{goamqp.NewSelectorFilter(text)}})
			if err != nil {
				t.Fatal(err)
			}
			if got := rcv.LinkSourceFilterValue("apache.org:selector-filter:string"); got != text {
				t.Fatalf("got selector %v in the attach response", got)
			}
			return rcv
		}
		receivers := map[string][]*goamqp.Receiver{
			"red":  {selecting(routers[0], "colour = 'red'"), selecting(routers[1], "colour = 'red'")},
			"blue": {selecting(routers[1], "colour = 'blue'")},
		}
		Reaches(t, routers[0], address, 2) // the local subscriber and the other node
		s := Sender(t, routers[0], address, nil)
		var unmatched []goamqp.SendReceipt
		for i := range 30 {
			colour := [...]string{"red", "blue", "green"}[i%3]
			receipt, err := s.SendWithReceipt(Background(t),
				&goamqp.Message{ApplicationProperties: map[string]any{"colour": colour}, Data: [][]byte{[]byte(strconv.Itoa(i))}}, nil)
			if err != nil {
				t.Fatalf("message %d: %v", i, err)
			}
			if colour == "green" {
				unmatched = append(unmatched, receipt)
			}
		}
		for first, colour := range []string{"red", "blue"} {
			for _, r := range receivers[colour] {
				for i := range 10 {
					if got, want := Text(Receive(t, r)), strconv.Itoa(first+3*i); got != want {
						t.Fatalf("%s: got %s, want %s", colour, got, want)
					}
				}
			}
		}
		for _, receipt := range unmatched {
			if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
				t.Errorf("unmatched message: got %T, %v, want accepted", state, err)
			}
		}
		if got := Metric(t, routers[0], "unrouted_total"); got != 10 {
			t.Errorf("got %v unrouted messages, want 10", got)
		}
	})
}

// Direct subscribers get no copy of a message that the store refuses by its selector, however often it is retried.
// Other messages pass.
func TestG06RefusedSelectionIsNotDelivered(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Durable, Check: func(_ selector.ClientHash, head *amqp.Sections) *amqp.Error {
			if colour, _ := head.ApplicationProperty("colour"); colour.Is("red") {
				return amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "enough red")
			}
			return nil
		}}}
		st.OnPublish = func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }
		r := Start(t, func(c *router.Config) { c.Store = st })[0]
		rcv, s := Receiver(t, r, "paint", 10), Sender(t, r, "paint", nil)
		for _, colour := range []string{"red", "blue", "red", "white"} {
			err := s.Send(Background(t), &goamqp.Message{ApplicationProperties: map[string]any{"colour": colour},
				Data: [][]byte{[]byte(colour)}}, nil)
			if (err != nil) != (colour == "red") {
				t.Errorf("publish %s: got error %v", colour, err)
			}
		}
		for _, want := range []string{"blue", "white"} {
			if got := Text(Receive(t, rcv)); got != want {
				t.Errorf("got %s, want %s", got, want)
			}
		}
	})
}
