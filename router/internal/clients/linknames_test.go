package clients_test

import (
	"errors"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// sessionAs opens a session on a new connection with the given container ID.
func sessionAs(t *testing.T, r *Router, container string) *goamqp.Session {
	t.Helper()
	conn, err := DialAMQP(t, r.Config.Clients, &goamqp.ConnOptions{ContainerID: container})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	s, err := conn.NewSession(Background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func subscribe(t *testing.T, s *goamqp.Session, address, name string) *goamqp.Receiver {
	t.Helper()
	rcv, err := s.NewReceiver(Background(t), address, &goamqp.ReceiverOptions{Name: name, Credit: 10})
	if err != nil {
		t.Fatal(err)
	}
	return rcv
}

func isStolen(err error) bool {
	var e *goamqp.LinkError
	return errors.As(err, &e) && e.RemoteErr != nil && e.RemoteErr.Condition == goamqp.ErrCondStolen
}

// Hosts that share a container-id and link names do not evict each other.
func TestEqualLinkNamesCoexist(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		var receivers []*goamqp.Receiver
		var senders []*goamqp.Sender
		for _, r := range []*Router{routers[0], routers[0], routers[1]} {
			s := sessionAs(t, r, "fleet")
			receivers = append(receivers, subscribe(t, s, "news", "link"))
			snd, err := s.NewSender(Background(t), "news", &goamqp.SenderOptions{Name: "link"})
			if err != nil {
				t.Fatal(err)
			}
			senders = append(senders, snd)
		}
		Reaches(t, routers[0], "news", 3)
		Reaches(t, routers[1], "news", 2)
		for _, snd := range senders {
			if err := snd.Send(Background(t), goamqp.NewMessage([]byte("x")), &goamqp.SendOptions{Settled: true}); err != nil {
				t.Fatal(err)
			}
			for _, rcv := range receivers {
				Receive(t, rcv)
			}
		}
	})
}

func TestLinkIsStolenWithinAConnection(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		conn, err := DialAMQP(t, r.Config.Clients, nil)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		var links []*goamqp.Receiver
		for range 2 {
			s, err := conn.NewSession(Background(t), nil)
			if err != nil {
				t.Fatal(err)
			}
			links = append(links, subscribe(t, s, "news", "link"))
		}
		if _, err := links[0].Receive(Background(t), nil); !isStolen(err) {
			t.Fatalf("the first link ends with %v", err)
		}
		Reaches(t, r, "news", 1)
	})
}
