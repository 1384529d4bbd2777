package clients_test

import (
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/clients"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// noLocal returns the options of a receiver with the no-local filter, under another name than that of Qpid JMS.
func noLocal() *goamqp.ReceiverOptions {
	return &goamqp.ReceiverOptions{Credit: 100, Filters: []goamqp.LinkFilter{goamqp.NewLinkFilter("mine", amqp.FilterNoLocalCode, "x")}}
}

func TestNoLocalExcludesItsConnection(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		interior := Start(t, Plain)[0]
		for _, r := range []*Router{interior, StartEdge(t, "edge", NewCutter(), interior)} {
			address := "news." + r.Config.Node
			s := Session(t, r)
			var filtered []*goamqp.Receiver
			for _, source := range []string{address, "news.*"} {
				rcv, err := s.NewReceiver(Background(t), source, noLocal())
				if err != nil || rcv.LinkSourceFilterValue("mine") == nil {
					t.Fatalf("%s: the filter is not in force; error %v", source, err)
				}
				filtered = append(filtered, rcv)
			}
			all, err := s.NewReceiver(Background(t), address, &goamqp.ReceiverOptions{Credit: 100})
			if err != nil {
				t.Fatal(err)
			}
			for _, target := range []string{address, ""} {
				for _, mode := range []goamqp.SenderSettleMode{goamqp.SenderSettleModeSettled, goamqp.SenderSettleModeUnsettled} {
					own, err := s.NewSender(Background(t), target, &goamqp.SenderOptions{SettlementMode: &mode})
					if err == nil {
						err = own.Send(Background(t), &goamqp.Message{Properties: &goamqp.MessageProperties{To: &address}, Data: [][]byte{{'x'}}}, nil)
					}
					if err != nil {
						t.Fatal(err)
					}
					Receive(t, all)
				}
			}
			Send(t, Sender(t, r, address, nil), "foreign")
			for _, rcv := range filtered {
				if got := Text(Receive(t, rcv)); got != "foreign" {
					t.Errorf("at %s, %s got its own message %q", r.Config.Node, rcv.Address(), got)
				}
			}
		}
	})
}

func TestG11NoLocalIsLeftOutOnQueues(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, WithJobs(store.Balanced))[0]
		w := ConnectJMS(t, r, "", "app")
		filter := amqp.FilterSet{{Name: "no-local", Descriptor: amqp.FilterNoLocalCode, Value: "NoLocalFilter{}"}}
		handle := uint32(2)
		for address, want := range map[string]int{
			"jobs": 0, createTemporary(w, 0, clients.CapabilityTemporaryQueue): 0, "news": 1,
		} {
			if source := attachConsumer(w, handle, &amqp.Source{Address: address, Filter: filter}); source == nil || len(source.Filter) != want {
				t.Errorf("%s: got source %+v, want %d filters", address, source, want)
			}
			handle++
		}
		attachConsumer(w, handle, &amqp.Source{Address: "news", Filter: filter, Capabilities: []amqp.Symbol{clients.CapabilityShared}})
		if d, _ := NextFrame[*amqp.Detach](w); d.Error == nil || d.Error.Condition != amqp.ErrCondNotAllowed {
			t.Errorf("a shared subscription got %v, want amqp:not-allowed", d.Error)
		}
	})
}

// The store learns which client has published a message, also through an edge and for a large message.
func TestPublishesCarryTheirClient(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		clients := make(chan selector.ClientHash, 1)
		st := &FakeStore{Admission: store.Admission{Kind: store.Durable}, OnPublish: func(p store.Publish) {
			if p.Tail != nil {
				p.Tail.Close()
			}
			clients <- p.Client
			p.Receipt.Done(store.Result{Kind: store.Committed})
		}}
		interior := Start(t, WithStore(st))[0]
		for _, r := range []*Router{interior, StartEdge(t, "edge", NewCutter(), interior)} {
			conn, err := DialAMQP(t, r.Config.Clients, &goamqp.ConnOptions{ContainerID: "app"})
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			ses, err := conn.NewSession(Background(t), nil)
			if err != nil {
				t.Fatal(err)
			}
			s, err := ses.NewSender(Background(t), "a", nil)
			if err != nil {
				t.Fatal(err)
			}
			for _, size := range []int{1, 3 << 20} {
				Send(t, s, string(make([]byte, size)))
				if got, want := <-clients, selector.HashClient(auth.Anonymous, "app"); got != want {
					t.Errorf("%d bytes at %s: got client %x, want %x", size, r.Config.Node, got, want)
				}
			}
		}
	})
}
