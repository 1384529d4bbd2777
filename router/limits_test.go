package router

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
)

// A connection beyond the limit is refused with a reason, whatever its SASL mechanism, and does not affect the others.
// Closing a connection frees its slot.
func TestG07ConnectionsAreCapped(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, func(c *Config) { c.MaxConnections, c.Guard, c.PlainWithoutTLS = 2, guardWithUsers(t, "eve"), true })[0]
		dial := func(sasl goamqp.SASLType) (*goamqp.Conn, error) {
			return dialAMQP(t, r.cfg.Clients, &goamqp.ConnOptions{SASLType: sasl})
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
			"plain": goamqp.SASLTypePlain("eve", testPassword)} {
			conn, err := dial(sasl)
			if err == nil { // go-amqp has read our open frame but not yet the close that follows it
				_, err = conn.NewSession(background(t), nil)
				conn.Close()
			}
			var e *goamqp.ConnError
			if !errors.As(err, &e) || e.RemoteErr == nil || e.RemoteErr.Condition != goamqp.ErrCondResourceLimitExceeded ||
				!strings.Contains(e.RemoteErr.Description, "amqp.max-connections") {
				t.Errorf("%s: connection over the limit: got %v, want amqp:resource-limit-exceeded", name, err)
			}
		}
		if n := counter(t, r.metrics.refused.WithLabelValues(refusedConnections)); n != 3 {
			t.Errorf("got %v refusals, want 3", n)
		}
		if _, err := conns[1].NewSession(background(t), nil); err != nil {
			t.Errorf("accepted connection failed: %v", err)
		}
		conns[0].Close()
		eventually(t, "a slot is free", func() bool { return r.ledger.Total(account.Connections) == 1 })
		conn, err := dial(nil)
		if err != nil {
			t.Fatalf("after freeing a slot: %v", err)
		}
		defer conn.Close()
		if _, err := conn.NewSession(background(t), nil); err != nil {
			t.Errorf("after freeing a slot: %v", err)
		}
	})
}

func TestG07LongSelectorIsChargedOnlyForItsSize(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, func(c *Config) { c.ConnectionMemory = 4 << 20 })[0]
		conn, err := dialAMQP(t, r.cfg.Clients, nil)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		session, err := conn.NewSession(background(t), nil)
		if err != nil {
			t.Fatal(err)
		}
		area := goamqp.NewSelectorFilter(strings.Repeat("tile LIKE '1202230101100000%' OR ", 990) + "FALSE")
		attached := 0
		for ; attached < 15; attached++ {
			if _, err = session.NewReceiver(background(t), "map", &goamqp.ReceiverOptions{Filters: []goamqp.LinkFilter{area}}); err != nil {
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
	simulate(t, func(t *testing.T) {
		r := start(t, func(c *Config) { c.MaxConnections = 1 })[0]
		var sockets [2]net.Conn
		for i := range sockets {
			nc, err := dialPort(t, r.cfg.Clients)
			if err != nil {
				t.Fatal(err)
			}
			defer nc.Close()
			sockets[i] = nc
		}
		eventually(t, "both sockets are accepted", func() bool { return r.drainer.count() == 2 })
		first, err := goamqp.NewConn(background(t), sockets[0], nil)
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
		_ = sockets[1].SetReadDeadline(time.Now().Add(testTimeout))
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
		if n := counter(t, r.metrics.refused.WithLabelValues(refusedConnections)); n != 1 {
			t.Errorf("got %v refusals, want 1", n)
		}
		eventually(t, "the refused client's slots are free",
			func() bool { return r.ledger.Total(account.Links) == 0 && r.ledger.Total(account.Connections) == 1 })
		if _, err := first.NewSession(background(t), nil); err != nil {
			t.Errorf("accepted connection failed: %v", err)
		}
	})
}

// The link limit covers all clients and all kinds of link. Only the link over the limit is refused. Detaching a link or
// ending its session frees its slot.
func TestG07LinksAreCapped(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const limit = 6
		st, _ := durableStore()
		r := start(t, func(c *Config) { c.Store, c.MaxLinks = st, limit })[0]
		eve, bob := session(t, r), session(t, r)
		var senders []*goamqp.Sender
		for i := range limit {
			s, err := []*goamqp.Session{eve, bob}[i%2].NewSender(background(t), fmt.Sprint("a", i), nil)
			if err != nil {
				t.Fatal(err)
			}
			senders = append(senders, s)
		}
		refused := map[string]func() error{
			"publisher": func() error { _, err := bob.NewSender(background(t), "b", nil); return err },
			"receiver":  func() error { _, err := bob.NewReceiver(background(t), "b", nil); return err },
			"durable subscriber": func() error {
				_, err := bob.NewReceiver(background(t), "b", &goamqp.ReceiverOptions{SourceExpiryPolicy: goamqp.ExpiryPolicyNever,
					SourceDurability: goamqp.DurabilityUnsettledState})
				return err
			},
			"reserved address": func() error { _, err := bob.NewSender(background(t), "$waypoint/1", nil); return err },
		}
		for name, attach := range refused {
			err := attach()
			var e *goamqp.Error
			if !errors.As(linkError(err), &e) || e.Condition != goamqp.ErrCondResourceLimitExceeded ||
				!strings.Contains(e.Description, "amqp.max-node-links") {
				t.Errorf("%s: link over the limit: got %v, want amqp:resource-limit-exceeded", name, err)
			}
		}
		if state := send(t, senders[1], "x"); !is[*goamqp.StateAccepted](state) {
			t.Errorf("existing link: got %T, want accepted", state)
		}
		if err := senders[1].Close(background(t)); err != nil {
			t.Fatal(err)
		}
		eventually(t, "a slot is free", func() bool { return r.ledger.Total(account.Links) == limit-1 })
		if err := refused["receiver"](); err != nil {
			t.Errorf("after freeing a slot: %v", err)
		}
		if err := eve.Close(background(t)); err != nil {
			t.Fatal(err)
		}
		eventually(t, "ending the session frees its link slots", func() bool { return r.ledger.Total(account.Links) == limit/2 })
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

// count returns the number of connections being served, including those that have not opened yet.
func (dr *drainer) count() int {
	dr.mu.Lock()
	defer dr.mu.Unlock()
	return len(dr.conns)
}
