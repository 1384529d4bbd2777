//go:build external

package interop

import (
	"net/url"
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// awaitRefusal waits for the node to refuse link and returns the error event.
func (p *peer) awaitRefusal(link string) event {
	p.t.Helper()
	if e := p.awaitLink("attached", link); e.Terminus != nil {
		p.t.Fatalf("%s: link %s attached to %+v, want a refusal", p.name, link, *e.Terminus)
	}
	return p.awaitLink("error", link)
}

// TestAttachWithoutASourceFindsTheSubscription checks that an attach without a source finds the subscription with that link name, reports its source, and
// can close it. JMS clients unsubscribe this way.
func TestAttachWithoutASourceFindsTheSubscription(t *testing.T) {
	a, b, c := sharedNodes(t)
	forEachLibrary(t, func(t *testing.T, l library) {
		container, address := unique("lookup"), unique("lookup.topic")
		p := l.start(t, container)
		p.connect("1", a)
		p.receiver("1", "sub", address, "durable=1")
		p.detach("sub")

		p.connect("2", b)
		p.do("receiver", "conn=2", "link=sub", "lookup=1", "credit=0")
		if s := p.awaitAttached("sub").Terminus; s.Address != address || s.Durable != 2 || s.Expiry != "never" {
			t.Errorf("lookup returned source %+v", s)
		}
		p.detach("sub") // must not delete the subscription
		if _, err := subscription(c, container, "sub"); err != nil {
			t.Errorf("subscription after lookup and detach: %v", err)
		}

		p.do("receiver", "conn=2", "link=sub", "lookup=1", "credit=0")
		p.awaitAttached("sub")
		p.close("sub")
		wantNoSubscription(t, c, container, "sub")

		p.do("receiver", "conn=2", "link=sub", "lookup=1", "credit=0")
		if e := p.awaitRefusal("sub"); e.Condition != "amqp:not-found" {
			t.Errorf("lookup of a deleted subscription: got %s, want amqp:not-found", e)
		}
		p.disconnect("1")
		p.disconnect("2")
		p.finish()
	}, "cpp", "go-amqp") // these always send a source
}

// TestClientsLogInAndOwnTheirSubscriptions checks SASL PLAIN, SASL ANONYMOUS and no SASL, and that a subscription belongs to the user who created it.
func TestClientsLogInAndOwnTheirSubscriptions(t *testing.T) {
	a, b, c := sharedNodes(t)
	forEachLibrary(t, func(t *testing.T, l library) {
		container, address := unique("login"), unique("login.topic")
		p := l.start(t, container)
		p.connect("alice", a, "sasl=plain", "user=alice", "password=open sesame")
		p.receiver("alice", "sub", address, "durable=1")
		var s admin.Subscription
		if err := b.Get(admin.PathSubscriptions+"/"+url.PathEscape(container+"/sub")+"?owner=alice", &s); err != nil || s.Owner != "alice" {
			t.Errorf("owner = %q, %v; want alice", s.Owner, err)
		}
		for i, sasl := range []string{"none", "anonymous"} {
			p.connect(sasl, c, "sasl="+sasl)
			p.sender(sasl, "to "+sasl, address)
			p.publish("to "+sasl, 1+i, 1+i)
			p.wantNew("sub", 1+i, 1+i)
			p.disconnect(sasl)
		}

		other := l.start(t, container) // same container and link name, different user
		other.connect("1", b)
		other.receiver("1", "sub", address, "durable=1")
		if err := b.Get(admin.PathSubscriptions+"/"+url.PathEscape(container+"/sub")+"?owner=anonymous", &s); err != nil {
			t.Errorf("another user did not get a subscription of its own: %v", err)
		}
		other.close("sub")
		other.disconnect("1")
		other.finish()

		p.sender("alice", "to", address) // alice's link still works
		p.publish("to", 3, 3)
		p.wantNew("sub", 3, 3)
		p.close("sub")
		p.disconnect("alice")
		p.finish()
	})
}

// TestWrongPasswordIsRefused checks that a wrong password fails with amqp:unauthorized-access.
func TestWrongPasswordIsRefused(t *testing.T) {
	a, _, _ := sharedNodes(t)
	forEachLibrary(t, func(t *testing.T, l library) {
		p := l.start(t, unique("intruder"))
		p.do("connect", "conn=1", "url=amqp://"+a.AMQP, "sasl=plain", "user=alice", "password=sesame")
		e := p.await("an error", func(e event) bool { return (e.Event == "error" && e.Conn == "1") || e.Event == "connected" })
		if (l.name != "go-amqp" && e.Condition != "amqp:unauthorized-access") || e.Event != "error" {
			t.Errorf("connect with a wrong password: got %s", e)
		}
	})
}

// TestLimitsInLinkPropertiesAreEchoedAndEnforced checks that limits given as link properties are enforced and echoed, and that the resulting drops are
// reported.
func TestLimitsInLinkPropertiesAreEchoedAndEnforced(t *testing.T) {
	a, b, c := sharedNodes(t)
	forEachLibrary(t, func(t *testing.T, l library) {
		container, address := unique("limits"), unique("limits.topic")
		limits := []string{"durable=1", "prop:posthouse:max-messages=10", "prop:posthouse:max-age=36h",
			"prop:posthouse:overflow=drop-oldest"}
		p := l.start(t, container)
		p.connect("1", a)
		e := p.receiver("1", "sub", address, limits...)
		for name, want := range map[string]string{"posthouse:max-messages": "10",
			"posthouse:max-age": "129600000", "posthouse:overflow": "drop-oldest"} {
			if got := formatValue(e.Properties[name]); got != want {
				t.Errorf("attach response has %s=%q, want %q", name, got, want)
			}
		}
		p.detach("sub")
		p.connect("pub", b)
		p.sender("pub", "to", address)
		p.publish("to", 1, 25)
		waitSubscription(t, c, container, "sub", "10 stored, 15 dropped",
			func(s admin.Subscription) bool { return s.Messages == 10 && s.Dropped == 15 && s.Unreported == 15 })

		p.connect("2", c)
		p.receiver("2", "sub", address, limits...)
		for i, m := range p.messages("sub", 10) {
			if m.ID != id(16+i) || m.Count != 0 || !m.First {
				t.Errorf("got %s (delivery-count %d, first-acquirer %v), want %s, new", m.ID, m.Count, m.First, id(16+i))
			}
			switch {
			case i == 0 && (m.Gap == nil || m.Gap.Messages != 15 || m.Gap.Causes["max-messages"] != 15):
				t.Errorf("first message has gap %+v, want 15 messages dropped by max-messages", m.Gap)
			case i > 0 && m.Gap != nil:
				t.Errorf("message %s repeats the gap: %+v", m.ID, *m.Gap)
			}
		}
		if l.name == "go-amqp" { // Proton does not expose flow properties
			p.await("a flow that reports the gap", func(e event) bool {
				return e.Event == "state" && e.Link == "sub" && formatValue(e.Properties["posthouse:gap-total"]) == "15"
			})
		}
		waitSubscription(t, b, container, "sub",
			"gap acknowledged", func(s admin.Subscription) bool { return s.Messages == 0 && s.Acknowledged == 10 && s.Unreported == 0 })
		p.close("sub")

		p.do("receiver", "conn=1", "link=bad", "address="+address, "durable=1", "prop:posthouse:max-messages=plenty")
		if e := p.awaitRefusal("bad"); e.Condition != "amqp:invalid-field" {
			t.Errorf("invalid limit: got %s, want amqp:invalid-field", e)
		}
		wantNoSubscription(t, c, container, "bad")
		p.disconnect("1")
		p.disconnect("2")
		p.disconnect("pub")
		p.finish()
	})
}
