package clients_test

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// A connection beyond the limit is refused with a reason, whatever its SASL mechanism, and does not affect the others.
// Closing a connection frees its slot.
func TestG07ConnectionsAreCapped(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) {
			c.MaxConnections, c.Guard, c.PlainWithoutTLS = 2, GuardWithUsers(t, "eve"), true
		})[0]
		dial := func(sasl goamqp.SASLType) (*goamqp.Conn, error) {
			return DialAMQP(t, r.Config.Clients, &goamqp.ConnOptions{SASLType: sasl})
		}
		var conns []*goamqp.Conn
		for range 2 {
			conn, err := dial(nil)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { conn.Close() })
			conns = append(conns, conn)
		}
		for name, sasl := range map[string]goamqp.SASLType{"bare": nil, "anonymous": goamqp.SASLTypeAnonymous(),
			"plain": goamqp.SASLTypePlain("eve", Password)} {
			conn, err := dial(sasl)
			if err == nil { // go-amqp has read our open frame but not yet the close that follows it
				_, err = conn.NewSession(Background(t), nil)
				conn.Close()
			}
			var e *goamqp.ConnError
			if !errors.As(err, &e) || e.RemoteErr == nil || e.RemoteErr.Condition != goamqp.ErrCondResourceLimitExceeded ||
				!strings.Contains(e.RemoteErr.Description, "amqp.max-connections") {
				t.Errorf("%s: connection over the limit: got %v, want amqp:resource-limit-exceeded", name, err)
			}
		}
		if n := Metric(t, r, "refused_total", "connections"); n != 3 {
			t.Errorf("got %v refusals, want 3", n)
		}
		if _, err := conns[1].NewSession(Background(t), nil); err != nil {
			t.Errorf("accepted connection failed: %v", err)
		}
		conns[0].Close()
		Eventually(t, "a slot is free", func() bool { return r.Ledger().Total(account.Connections) == 1 })
		conn, err := dial(nil)
		if err != nil {
			t.Fatalf("after freeing a slot: %v", err)
		}
		defer conn.Close()
		if _, err := conn.NewSession(Background(t), nil); err != nil {
			t.Errorf("after freeing a slot: %v", err)
		}
	})
}

func TestG07LongSelectorIsChargedOnlyForItsSize(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) { c.ConnectionMemory = 4 << 20 })[0]
		conn, err := DialAMQP(t, r.Config.Clients, nil)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		session, err := conn.NewSession(Background(t), nil)
		if err != nil {
			t.Fatal(err)
		}
		area := goamqp.NewSelectorFilter(strings.Repeat("tile LIKE '1202230101100000%' OR ", 990) + "FALSE")
		attached := 0
		for ; attached < 15; attached++ {
			if _, err = session.NewReceiver(Background(t), "map", &goamqp.ReceiverOptions{Filters: []goamqp.LinkFilter{area}}); err != nil {
				break
			}
		}
		if attached < 4 || !strings.Contains(fmt.Sprint(err), "resource-limit-exceeded") {
			t.Errorf("got %d links and then %v, want at least 4 and then a refusal", attached, err)
		}
	})
}

// If two clients connect at once, the limit refuses the later open, even if more frames are pipelined behind it.
func TestG07ConnectionsAreCappedWhenTheyOpen(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) { c.MaxConnections = 1 })[0]
		var sockets [2]net.Conn
		for i := range sockets {
			nc, err := DialPort(t, r.Config.Clients)
			if err != nil {
				t.Fatal(err)
			}
			defer nc.Close()
			sockets[i] = nc
		}
		Eventually(t, "both sockets are accepted", func() bool { return r.Clients.Testing().Sockets() == 2 })
		first, err := goamqp.NewConn(Background(t), sockets[0], nil)
		if err != nil {
			t.Fatal(err)
		}
		defer first.Close()
		b := []byte("AMQP\x00\x01\x00\x00")
		for _, p := range []amqp.Performative{
			&amqp.Open{ContainerID: "second"}, &amqp.Begin{IncomingWindow: 1, OutgoingWindow: 1, HandleMax: 1},
			&amqp.Attach{Name: "link", Role: amqp.RoleReceiver, Source: &amqp.Source{Address: "a"}, Target: &amqp.Target{}},
		} {
			b = amqp.AppendFrame(b, 0, p)
		}
		if _, err := sockets[1].Write(b); err != nil {
			t.Fatal(err)
		}
		_ = sockets[1].SetReadDeadline(time.Now().Add(Timeout))
		var response []byte
		for want := []byte("amqp.max-connections"); !bytes.Contains(response, want); {
			b := make([]byte, 1024)
			n, err := sockets[1].Read(b)
			if response = append(response, b[:n]...); err != nil {
				t.Fatalf("read the refusal: %v, got %q", err, response)
			}
		}
		sockets[1].Close()
		if !bytes.Contains(response, []byte(amqp.ErrCondResourceLimitExceeded)) {
			t.Errorf("response = %q, want amqp:resource-limit-exceeded", response)
		}
		if n := Metric(t, r, "refused_total", "connections"); n != 1 {
			t.Errorf("got %v refusals, want 1", n)
		}
		Eventually(t, "the refused client's slots are free",
			func() bool { return r.Ledger().Total(account.Links) == 0 && r.Ledger().Total(account.Connections) == 1 })
		if _, err := first.NewSession(Background(t), nil); err != nil {
			t.Errorf("accepted connection failed: %v", err)
		}
	})
}

// The link limit covers all clients and all kinds of link. Only the link over the limit is refused. Detaching a link or
// ending its session frees its slot.
func TestG07LinksAreCapped(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const limit = 6
		st, _ := DurableStore()
		r := Start(t, func(c *router.Config) { c.Store, c.MaxLinks = st, limit })[0]
		eve, bob := Session(t, r), Session(t, r)
		var senders []*goamqp.Sender
		for i := range limit {
			s, err := []*goamqp.Session{eve, bob}[i%2].NewSender(Background(t), fmt.Sprint("a", i), nil)
			if err != nil {
				t.Fatal(err)
			}
			senders = append(senders, s)
		}
		refused := map[string]func() error{
			"publisher": func() error { _, err := bob.NewSender(Background(t), "b", nil); return err },
			"receiver":  func() error { _, err := bob.NewReceiver(Background(t), "b", nil); return err },
			"durable subscriber": func() error {
				_, err := bob.NewReceiver(Background(t), "b", &goamqp.ReceiverOptions{SourceExpiryPolicy: goamqp.ExpiryPolicyNever,
					SourceDurability: goamqp.DurabilityUnsettledState})
				return err
			},
			"reserved address": func() error { _, err := bob.NewSender(Background(t), "$waypoint/1", nil); return err },
		}
		for name, attach := range refused {
			err := attach()
			var e *goamqp.Error
			if !errors.As(linkError(err), &e) || e.Condition != goamqp.ErrCondResourceLimitExceeded ||
				!strings.Contains(e.Description, "amqp.max-node-links") {
				t.Errorf("%s: link over the limit: got %v, want amqp:resource-limit-exceeded", name, err)
			}
		}
		if state := Send(t, senders[1], "x"); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("existing link: got %T, want accepted", state)
		}
		if err := senders[1].Close(Background(t)); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "a slot is free", func() bool { return r.Ledger().Total(account.Links) == limit-1 })
		if err := refused["receiver"](); err != nil {
			t.Errorf("after freeing a slot: %v", err)
		}
		if err := eve.Close(Background(t)); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "ending the session frees its link slots", func() bool { return r.Ledger().Total(account.Links) == limit/2 })
	})
}

// linkError unwraps the remote error from a go-amqp link error.
func linkError(err error) error {
	var l *goamqp.LinkError
	if errors.As(err, &l) && l.RemoteErr != nil {
		return l.RemoteErr
	}
	return err
}
