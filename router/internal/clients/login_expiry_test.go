package clients_test

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/clients"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/test/harness/issuer"
)

// securedListener makes its connections pass for TLS, as a secure WebSocket does.
type securedListener struct{ net.Listener }

type securedConn struct{ net.Conn }

func (securedConn) ConnectionState() tls.ConnectionState { return tls.ConnectionState{} }

func (l securedListener) Accept() (net.Conn, error) {
	nc, err := l.Listener.Accept()
	return securedConn{nc}, err
}

func secured(c *router.Config) { c.Clients = securedListener{c.Clients} }

// tokenRouter is a router at which the subject pod of the issuer corp is the user billing.
type tokenRouter struct {
	*Router
	t     *testing.T
	corp  *issuer.Issuer
	state *auth.State
}

func startWithIssuer(t *testing.T, changes ...func(*router.Config)) *tokenRouter {
	r := &tokenRouter{t: t, corp: issuer.New(t), state: auth.NewState()}
	r.state.Issuers = map[string]*auth.Issuer{"corp": {URL: r.corp.URL, Audience: issuer.Audience}}
	r.state.Users["billing"] = &auth.User{Roles: []string{"administrator"}, Logins: []auth.Binding{{Issuer: "corp", Claim: "sub", Value: "pod"}}}
	r.Router = Start(t, func(c *router.Config) {
		patient(changes...)(c)
		c.Guard = auth.NewGuard(auth.Config{Required: true})
		c.PlainWithoutTLS = true
	})[0]
	r.update()
	return r
}

// update installs the state, with the issuer's current keys.
func (r *tokenRouter) update() {
	keys, err := auth.ParseKeySet(r.corp.KeySet())
	for _, i := range r.state.Issuers {
		i.Keys = keys
	}
	if err := errors.Join(err, r.Config.Guard.Update(r.state.Encode(), true)); err != nil {
		r.t.Fatal(err)
	}
}

// logIn presents a token of almost the largest size, which is valid for two minutes.
func (r *tokenRouter) logIn() (*goamqp.Conn, error) {
	token := r.corp.Sign(issuer.Claims{"sub": "pod", "exp": time.Now().Add(2 * time.Minute).Unix(), "padding": strings.Repeat("x", 12000)})
	nc, err := DialListener(Background(r.t), r.Config.Clients.Addr().String())
	if err != nil {
		return nil, err
	}
	return goamqp.NewConn(Background(r.t), nc, &goamqp.ConnOptions{SASLType: goamqp.SASLTypePlain("billing", token)})
}

func (r *tokenRouter) connect() *goamqp.Conn {
	conn, err := r.logIn()
	if err != nil {
		r.t.Fatal(err)
	}
	r.t.Cleanup(func() { conn.Close() })
	return conn
}

func closesWithin(t *testing.T, conn *goamqp.Conn, limit time.Duration, want goamqp.ErrCond) {
	t.Helper()
	select {
	case <-conn.Done():
	case <-time.After(limit):
	}
	if err := conn.Err(); !strings.Contains(fmt.Sprint(err), string(want)) {
		t.Fatalf("the connection has ended with %v, want %s", err, want)
	}
}

func TestG13ConnectionEndsAfterItsTokenAndMinSession(t *testing.T) {
	for minSession, want := range map[time.Duration]time.Duration{0: 2 * time.Minute, 4 * time.Minute: 4 * time.Minute} {
		Simulate(t, func(t *testing.T) {
			r := startWithIssuer(t, secured)
			r.state.Issuers["corp"].MinSession = minSession
			r.update()
			conn := r.connect()
			time.Sleep(want - 5*time.Second)
			r.update() // must not take expiry for a revocation
			staysOpen(t, r.Router, 1)
			closesWithin(t, conn, clients.ExpirySpread+5*time.Second, goamqp.ErrCondConnectionForced)
		})
	}
}

func TestExpiredConnectionFinishesItsJob(t *testing.T) { finishesItsJob(t, func(*tokenRouter) {}) }

func TestConnectionWithARetiredKeyFinishesItsJob(t *testing.T) {
	finishesItsJob(t, func(r *tokenRouter) {
		r.corp.Rotate()
		r.corp.RetireOldKeys()
		r.update()
	})
}

func finishesItsJob(t *testing.T, duringJob func(*tokenRouter)) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		r := startWithIssuer(t, secured, WithStore(st))
		conn := r.connect()
		s, err := conn.NewSession(Background(t), nil)
		if err != nil {
			t.Fatal(err)
		}
		consumer, err := s.NewReceiver(Background(t), "a", &goamqp.ReceiverOptions{
			Name: "n", Credit: 10, SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryPolicy: goamqp.ExpiryPolicyNever})
		if err != nil {
			t.Fatal(err)
		}
		sub.HasCredit(t, "10")
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: Payload("job")})
		job := Receive(t, consumer)
		work := r.Clients.Testing().FirstConn()
		duringJob(r)
		for start := time.Now(); !work.IsDraining() && time.Since(start) < 4*time.Minute; {
			time.Sleep(time.Second)
		}

		// Undoing a drain of the node does not undo the expiry.
		r.SetDrained(true)
		r.SetDrained(false)
		staysOpen(t, r.Router, 1)
		sub.HasCredit(t, "0")

		if err := consumer.AcceptMessage(Background(t), job); err != nil {
			t.Fatal(err)
		}
		sub.Has(t, "outcomes", "[1 amqp.Accepted]", func() string { return fmt.Sprint(sub.Outcomes) })
		sub.Consumer.Settled([]store.Handle{{Seq: 1}})
		closesWithin(t, conn, time.Second, goamqp.ErrCondConnectionForced)
	})
}

func TestG13RevokedTokenEndsItsConnection(t *testing.T) {
	for name, revoke := range map[string]func(*auth.State){
		"binding":  func(s *auth.State) { s.Users["billing"].Logins = nil },
		"issuer":   func(s *auth.State) { s.Issuers = nil },
		"audience": func(s *auth.State) { s.Issuers["corp"].Audience = "other" },
	} {
		t.Run(name, func(t *testing.T) {
			Simulate(t, func(t *testing.T) {
				r := startWithIssuer(t, secured)
				conn := r.connect()
				revoke(r.state)
				r.update()
				closesWithin(t, conn, time.Second, goamqp.ErrCondUnauthorizedAccess)
			})
		})
	}
}

func TestKeyRotationLetsClientsComeBack(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := startWithIssuer(t, secured)
		old := r.connect()
		r.corp.Rotate()
		if _, err := r.logIn(); !errors.Is(err, io.EOF) {
			t.Fatalf("a key that the router has not learned yet: got %v, want no SASL outcome", err)
		}
		r.update()
		r.connect()
		staysOpen(t, r.Router, 2)

		r.corp.RetireOldKeys()
		r.update()
		closesWithin(t, old, time.Second, goamqp.ErrCondConnectionForced)
		staysOpen(t, r.Router, 1)
	})
}

func TestG13TokenNeedsTLSEvenIfPasswordsDoNot(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		if _, err := startWithIssuer(t).logIn(); !strings.Contains(fmt.Sprint(err), "auth failed") {
			t.Fatalf("got %v, want a failed login", err)
		}
	})
}
