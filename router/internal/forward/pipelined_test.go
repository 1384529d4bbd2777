package forward_test

import (
	"bytes"
	"errors"
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// storingAll returns a store that stores every message at once.
func storingAll() *FakeStore {
	return &FakeStore{Admission: store.Admission{Kind: store.Durable},
		OnPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
}

// pipeline writes a whole conversation with n settled messages in one write (2.4.2), ending with the given frames.
func pipeline(t *testing.T, r *Router, sasl bool, address string, n int, last ...amqp.Performative) *RawConn {
	t.Helper()
	return pipelineTransfers(t, r, sasl, true, address, n, last...)
}

func pipelineTransfers(t *testing.T, r *Router, sasl, settled bool, address string, n int, last ...amqp.Performative) *RawConn {
	t.Helper()
	var b []byte
	if sasl {
		b = amqp.BeginFrame(amqp.HeaderSASL.Append(b), amqp.FrameSASL, 0)
		b = amqp.EndFrame((&amqp.SASLInit{Mechanism: "ANONYMOUS"}).Append(b), amqp.ProtocolHeaderSize, 0)
	}
	b = amqp.AppendFrame(amqp.HeaderAMQP.Append(b), 0, &amqp.Open{ContainerID: "pipeline", MaxFrameSize: 64 << 10})
	b = amqp.AppendFrame(b, 0, &amqp.Begin{IncomingWindow: 100, OutgoingWindow: 1 << 20, HandleMax: 1})
	b = amqp.AppendFrame(b, 0, &amqp.Attach{Name: "l", Role: amqp.RoleSender, SndSettleMode: amqp.SenderMixed,
		Source: &amqp.Source{}, Target: &amqp.Target{Address: address}, InitialDeliveryCount: amqp.Some(uint32(0))})
	for i := range uint32(n) {
		transfer := &amqp.Transfer{DeliveryID: amqp.Some(i), DeliveryTag: fmt.Append(nil, i), Settled: amqp.Some(settled)}
		frame := append(transfer.Append(amqp.BeginFrame(nil, amqp.FrameAMQP, 0)), Payload("x")...)
		b = append(b, amqp.EndFrame(frame, 0, 0)...)
	}
	for _, p := range last {
		b = amqp.AppendFrame(b, 0, p)
	}
	nc, err := DialPort(t, r.Config.Clients)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { nc.Close() })
	if _, err := nc.Write(b); err != nil {
		t.Fatal(err)
	}
	return NewRawConn(t, nc)
}

func TestPipelinedMessagesAreStored(t *testing.T) {
	// Not simulated: with TCP, the first write to a closed socket still succeeds.
	st := storingAll()
	r := Start(t, WithStore(st))[0]
	want := 0
	stored := func(n int, what string) {
		t.Helper()
		want += n
		Eventually(t, "the messages are stored "+what, func() bool { return st.Len() == want })
	}
	for _, last := range [][]amqp.Performative{{&amqp.Close{}}, {&amqp.Detach{Closed: true}, &amqp.End{}, &amqp.Close{}}} {
		if c, _ := NextFrame[*amqp.Close](pipeline(t, r, false, "a", 100, last...)); c.Error != nil {
			t.Errorf("close with error %v", c.Error)
		}
		stored(100, "before a close")
	}
	// The router's writes fail in these cases, because the client closes its socket without reading.
	for _, sasl := range []bool{false, true} {
		pipeline(t, r, sasl, "a", 200, &amqp.Close{}).Nc.Close()
		stored(200, fmt.Sprintf("although the socket is closed (SASL: %t)", sasl))
	}
}

// The first messages to a queue are withheld while the queue is created, and the close arrives meanwhile.
func TestPipelinedUnsettledMessagesOutliveTheirLink(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := storingAll()
		st.Admission.Kind = store.Wait
		r := Start(t, WithStore(st))[0]
		NextFrame[*amqp.Close](pipelineTransfers(t, r, false, false, "a", 5, &amqp.Close{}))
		st.SetAdmission(store.Admission{Kind: store.Durable})
		Eventually(t, "the messages are stored", func() bool { return st.Len() == 5 })
	})
}

// A pipelining client must not see a clean close when its messages were discarded.
func TestG11PipelinedFailureIsReported(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Wait}} // never returns credit
		r := Start(t, func(c *router.Config) { c.Store, c.LinkCredit = st, 2 })[0]
		for address, want := range map[string]amqp.Symbol{"$reserved": amqp.ErrCondNotFound, "a": amqp.ErrCondTransferLimitExceeded} {
			w := pipeline(t, r, false, address, 3, &amqp.End{}, &amqp.Close{})
			var got *amqp.Error
			for closed := false; !closed && got == nil; {
				switch p, _ := NextFrame[amqp.Performative](w); p := p.(type) {
				case *amqp.Detach:
					got = p.Error
				case *amqp.End:
					got = p.Error
				case *amqp.Close:
					got, closed = p.Error, true
				}
			}
			if got == nil || got.Condition != want {
				t.Errorf("address %s: got error %v, want %s", address, got, want)
			}
		}
		st.SetAdmission(store.Admission{})
		Eventually(t, "the withheld messages are released", func() bool { return r.Forwarder.Publishers.BlockedRoutes() == 0 })
	})
}

// Qpid JMS stalls when the session window closes in the middle of a message, so its window never closes. It then writes a
// whole message before the flow that lets its own consumer receive that message, and the router must read up to that flow.
func TestQpidJMSWritesLargeMessagesAtOnce(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		nc, err := DialPort(t, r.Config.Clients)
		if err != nil {
			t.Fatal(err)
		}
		defer nc.Close()
		if _, err := nc.Write(amqp.HeaderAMQP.Append(nil)); err != nil {
			t.Fatal(err)
		}
		w := NewRawConn(t, nc)
		w.Write(&amqp.Open{ContainerID: "jms", MaxFrameSize: 1 << 20, Properties: map[amqp.Symbol]any{"product": "QpidJMS"}})
		w.Write(&amqp.Begin{IncomingWindow: 1, OutgoingWindow: 1 << 30, HandleMax: 1})
		if begin, _ := NextFrame[*amqp.Begin](w); begin.IncomingWindow < 1<<30 {
			t.Fatalf("incoming-window is %d", begin.IncomingWindow)
		}
		w.Write(&amqp.Attach{Name: "in", Handle: 1, Role: amqp.RoleReceiver, Source: &amqp.Source{Address: "a"}, Target: &amqp.Target{}})
		w.Write(&amqp.Flow{IncomingWindow: 1, Handle: amqp.Some(uint32(1)), LinkCredit: amqp.Some(uint32(1))})
		w.Write(&amqp.Attach{Name: "out", Role: amqp.RoleSender, SndSettleMode: amqp.SenderMixed, Source: &amqp.Source{},
			Target: &amqp.Target{Address: "a"}, InitialDeliveryCount: amqp.Some(uint32(0))})
		w.AwaitCredit()
		message := Large(16 << 20)
		w.Part(w.SendAllBut(message, FrameBytes), false)
		w.Write(&amqp.Flow{NextIncomingID: amqp.Some(uint32(1)), IncomingWindow: 1 << 20})
		var got []byte
		for more := true; more; {
			transfer, payload := NextFrame[*amqp.Transfer](w)
			got, more = append(got, payload...), transfer.More && !transfer.Aborted
		}
		if !bytes.Equal(got, message) {
			t.Errorf("received %d bytes of %d", len(got), len(message))
		}
	})
}

// The shovel of RabbitMQ 4.0 crashes when the session window closes, so it could never move a backlog to Posthouse.
func TestSessionWindowOfRabbitMQsShovelNeverCloses(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		nc, err := DialPort(t, Start(t, Plain)[0].Config.Clients)
		if err != nil {
			t.Fatal(err)
		}
		defer nc.Close()
		if _, err := nc.Write(amqp.HeaderAMQP.Append(nil)); err != nil {
			t.Fatal(err)
		}
		w := NewRawConn(t, nc)
		w.Write(&amqp.Open{ContainerID: "rabbit@host", Properties: map[amqp.Symbol]any{"product": "AMQP 1.0 client"}})
		w.Write(&amqp.Begin{IncomingWindow: 1, OutgoingWindow: 1 << 30, HandleMax: 1})
		if begin, _ := NextFrame[*amqp.Begin](w); begin.IncomingWindow < 1<<30 {
			t.Errorf("incoming-window is %d, want one that never closes", begin.IncomingWindow)
		}
	})
}

func TestReservedAnnotationsAreRemoved(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := storingAll()
		routers := Start(t, WithStore(st), Plain)
		receivers := []*goamqp.Receiver{Receiver(t, routers[0], "a", 10), Receiver(t, routers[1], "a", 10)}
		Reaches(t, routers[0], "a", 2)
		s := Sender(t, routers[0], "a", nil)
		for i, size := range []int{1, 3 << 20} { // the second one is streamed
			if size > delivery.MaxInline {
				st.SetAdmission(store.Admission{})
			}
			m := goamqp.NewMessage(make([]byte, size))
			m.Annotations = goamqp.Annotations{string(AnnotationGap): "forged", "x-opt-posthouse-dead-letter": "forged", "x-opt-mine": "stays"}
			if _, err := s.SendWithReceipt(Background(t), m, nil); err != nil {
				t.Fatal(err)
			}
			for _, rcv := range receivers {
				got := Receive(t, rcv)
				if len(got.Annotations) != 1 || got.Annotations["x-opt-mine"] != "stays" || len(got.GetData()) != size {
					t.Errorf("message %d: annotations %v, %d bytes", i, got.Annotations, len(got.GetData()))
				}
			}
		}
		Eventually(t, "the first message is stored", func() bool { return st.Len() == 1 })
		if stored := st.Published[0].Payload; bytes.Contains(stored, []byte("forged")) || !bytes.Contains(stored, []byte("stays")) {
			t.Errorf("stored as %q", stored)
		}

		m := goamqp.NewMessage([]byte("x"))
		m.Format, m.Annotations = 0x80013700, goamqp.Annotations{string(AnnotationGap): "forged"}
		var refused *goamqp.Error
		if err := s.Send(Background(t), m, nil); !errors.As(err, &refused) || refused.Condition != goamqp.ErrCondNotAllowed {
			t.Errorf("a forged annotation in another message format: %v", err)
		}
	})
}

// A temporary queue rebuilds the head of a message that its consumer returns.
func TestReservedAnnotationsStayRemovedOnRedelivery(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		rcv := TemporaryReceiver(t, Session(t, r))
		m := goamqp.NewMessage([]byte("x"))
		m.Annotations = goamqp.Annotations{string(AnnotationGap): "forged"}
		if err := Sender(t, r, rcv.Address(), nil).Send(Background(t), m, nil); err != nil {
			t.Fatal(err)
		}
		if err := rcv.ModifyMessage(Background(t), Receive(t, rcv), &goamqp.ModifyMessageOptions{DeliveryFailed: true}); err != nil {
			t.Fatal(err)
		}
		if m := Receive(t, rcv); m.Header == nil || m.Header.DeliveryCount != 1 || len(m.Annotations) != 0 {
			t.Errorf("redelivered with header %+v and annotations %v", m.Header, m.Annotations)
		}
	})
}
