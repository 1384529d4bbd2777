//go:build external

package interop

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/proton"
)

// event is a report from a peer. Peers in other processes print each as a line of JSON.
type event struct {
	Event string

	// Connection and link events.
	Conn, Link      string
	Container       string // remote container ID
	Terminus        *terminus
	Properties      map[string]any
	Condition, Text string
	What            string
	Credit          int

	// Message events.
	ID, Kind, State, Hex string
	Size                 int
	Count                uint32 // delivery-count
	First                bool   // first-acquirer
	Settled, Intact      bool
	Gap                  *gap

	Kinds []string // kinds of messages that the peer can send
}

// terminus is the node's source (for a receiver) or target (for a sender) from its attach.
type terminus struct {
	Address string
	Durable int
	Expiry  string
	Timeout int
}

type gap struct {
	Messages uint64
	Causes   map[string]uint64
}

func (e event) String() string {
	s := e.Event
	for _, f := range []struct{ name, value string }{{"conn", e.Conn}, {"link", e.Link},
		{"id", e.ID}, {"state", e.State}, {"what", e.What}, {"condition", e.Condition}, {"text", e.Text}} {
		if f.value != "" {
			s += fmt.Sprintf(" %s=%q", f.name, f.value)
		}
	}
	return s
}

// terminal reports whether e ends a link or connection. Such an event fails the test unless it is awaited.
func (e event) terminal() bool {
	switch e.Event {
	case "error", "closed", "detached", "disconnected":
		return true
	}
	return false
}

// library is a client library under test.
type library struct {
	name    string
	missing func() error
	start   func(t *testing.T, container string) *peer // skips the test if the library is missing
}

var libraries = []library{
	{"python", checkPython, startPython}, {"c", proton.C.Missing, startC}, {"cpp", proton.CPP.Missing, startCPP},
	{"go-amqp", func() error { return nil }, startGo},
}

// forEachLibrary runs test as a subtest for each library that is not listed in skip.
func forEachLibrary(t *testing.T, test func(t *testing.T, l library), skip ...string) {
	for _, l := range libraries {
		if !slices.Contains(skip, l.name) {
			t.Run(l.name, func(t *testing.T) { test(t, l) })
		}
	}
}

// installedLibraries returns the installed libraries and records a skipped subtest for each missing one.
func installedLibraries(t *testing.T) []library {
	var installed []library
	for _, l := range libraries {
		if err := l.missing(); err != nil {
			t.Run(l.name, func(t *testing.T) { t.Skip(err) })
			continue
		}
		installed = append(installed, l)
	}
	return installed
}

var nameCounter atomic.Int64

// unique returns name with a suffix that makes it unique on the shared cluster.
func unique(name string) string { return fmt.Sprintf("%s-%d", name, nameCounter.Add(1)) }

// peer is a client container that a test controls.
type peer struct {
	t         *testing.T
	name      string
	command   func(line string) error
	events    chan event    // closed when the peer exits
	exitError func() string // describes an unclean exit; valid once events is closed
	pending   []event       // received while waiting for other events
}

// do sends a command, which consists of an operation and key=value arguments.
func (p *peer) do(operation string, args ...string) {
	p.t.Helper()
	if err := p.command(strings.Join(append([]string{operation}, args...), "\t")); err != nil {
		p.t.Fatalf("%s: %s: %v", p.name, operation, err)
	}
}

// await removes and returns the first event that matches. Other events stay pending, but a terminal one fails the test.
func (p *peer) await(what string, match func(event) bool) event {
	p.t.Helper()
	for i, e := range p.pending {
		if match(e) {
			p.pending = slices.Delete(p.pending, i, i+1)
			return e
		}
	}
	deadline := time.NewTimer(timeout)
	defer deadline.Stop()
	for {
		select {
		case e, ok := <-p.events:
			switch {
			case !ok:
				p.t.Fatalf("%s exited while waiting for %s: %s", p.name, what, p.exitError())
			case match(e):
				return e
			case e.terminal():
				p.t.Fatalf("%s: waiting for %s, got %s", p.name, what, e)
			}
			p.pending = append(p.pending, e)
		case <-deadline.C:
			p.t.Fatalf("%s: timed out waiting for %s; pending events: %v", p.name, what, p.pending)
		}
	}
}

func (p *peer) awaitLink(kind, link string) event {
	p.t.Helper()
	return p.await(kind+" of "+link, func(e event) bool { return e.Event == kind && e.Link == link })
}

// connect opens a connection named conn to n.
func (p *peer) connect(conn string, n *cluster.Node, args ...string) {
	p.t.Helper()
	p.do("connect", append([]string{"conn=" + conn, "url=amqp://" + n.AMQP}, args...)...)
	p.awaitConnected(conn)
}

func (p *peer) awaitConnected(conn string) {
	p.t.Helper()
	p.await("connection "+conn, func(e event) bool { return e.Event == "connected" && e.Conn == conn })
}

// receiver attaches a receiving link. Without args it uses the library's default credit and accepts messages
// automatically.
func (p *peer) receiver(conn, link, address string, args ...string) event {
	p.t.Helper()
	p.do("receiver", append([]string{"conn=" + conn, "link=" + link, "address=" + address}, args...)...)
	return p.awaitAttached(link)
}

// sender attaches a sending link.
func (p *peer) sender(conn, link, address string, args ...string) event {
	p.t.Helper()
	p.do("sender", append([]string{"conn=" + conn, "link=" + link, "address=" + address}, args...)...)
	return p.awaitAttached(link)
}

func (p *peer) awaitAttached(link string) event {
	p.t.Helper()
	e := p.awaitLink("attached", link)
	if e.Terminus == nil {
		p.t.Fatalf("%s: link %s was refused: %s", p.name, link, p.awaitLink("error", link))
	}
	return e
}

// send sends one message without waiting for its outcome.
func (p *peer) send(link, id string, args ...string) event {
	p.t.Helper()
	p.do("send", append([]string{"link=" + link, "id=" + id}, args...)...)
	return p.await("send of "+id, func(e event) bool { return e.Event == "sent" && e.Link == link && e.ID == id })
}

// outcome waits for the outcome of a sent message.
func (p *peer) outcome(link, id string) event {
	p.t.Helper()
	return p.await("outcome of "+id, func(e event) bool { return e.Event == "outcome" && e.Link == link && e.ID == id })
}

// publish sends the messages m<from> to m<last> and waits until all are accepted.
func (p *peer) publish(link string, from, last int) {
	p.t.Helper()
	for i := from; i <= last; i++ {
		p.send(link, id(i), "size="+itoa(i))
	}
	for i := from; i <= last; i++ {
		if o := p.outcome(link, id(i)); o.State != "accepted" {
			p.t.Fatalf("%s: %s", p.name, o)
		}
	}
}

func itoa(n int) string { return strconv.Itoa(n) }

// formatValue formats a property value, writing numbers decoded from JSON without an exponent.
func formatValue(v any) string {
	if f, ok := v.(float64); ok {
		return strconv.FormatFloat(f, 'f', -1, 64)
	}
	return fmt.Sprint(v)
}

func id(i int) string { return "m" + itoa(i) }

// messages returns the next n messages on link, skipping probes, and checks that their bodies are intact.
func (p *peer) messages(link string, n int) []event {
	p.t.Helper()
	var got []event
	for range n {
		m := p.await(fmt.Sprintf("message %d of %d on %s", len(got)+1, n, link), func(e event) bool {
			return e.Event == "message" && e.Link == link && !strings.HasPrefix(e.ID, probeID)
		})
		if !m.Intact {
			p.t.Errorf("%s: message %s is corrupt: %+v", p.name, m.ID, m)
		}
		got = append(got, m)
	}
	return got
}

// wantNew waits for the messages m<from> to m<last> in order, each a first delivery without a gap.
func (p *peer) wantNew(link string, from, last int) {
	p.t.Helper()
	for i, m := range p.messages(link, last-from+1) {
		if m.ID != id(from+i) || m.Count != 0 || !m.First || m.Gap != nil {
			p.t.Errorf("%s: got %s (delivery-count %d, first-acquirer %v, gap %v), want %s, new",
				p.name, m.ID, m.Count, m.First, m.Gap, id(from+i))
		}
	}
}

// wantDirect is like wantNew for a direct link, where first-acquirer is not set.
func (p *peer) wantDirect(link string, from, last int) {
	p.t.Helper()
	for i, m := range p.messages(link, last-from+1) {
		if m.ID != id(from+i) || m.Count != 0 || m.Gap != nil {
			p.t.Errorf("%s: got %s (delivery-count %d, gap %v), want %s", p.name, m.ID, m.Count, m.Gap, id(from+i))
		}
	}
}

// settle settles a message on a receiver attached with "manual". The outcome is accepted, rejected, released, modified
// (with delivery-failed) or undeliverable (modified with delivery-failed and undeliverable-here).
func (p *peer) settle(link, id, outcome string) {
	p.t.Helper()
	p.do("settle", "link="+link, "id="+id, "outcome="+outcome)
}

// credit grants n credits on a receiver attached with "credit=0".
func (p *peer) credit(link string, n int) {
	p.t.Helper()
	p.do("credit", "link="+link, "credit="+itoa(n))
}

// detach detaches link in the library's usual way, which keeps the subscription.
func (p *peer) detach(link string) {
	p.t.Helper()
	p.do("detach", "link="+link)
	p.awaitLink("detached", link)
}

// close ends link with a closing detach.
func (p *peer) close(link string) {
	p.t.Helper()
	p.do("close", "link="+link)
	p.awaitLink("closed", link)
}

// disconnect closes a connection and detaches its links.
func (p *peer) disconnect(conn string) {
	p.t.Helper()
	p.do("disconnect", "conn="+conn)
	p.await("the end of "+conn, func(e event) bool { return e.Event == "disconnected" && e.Conn == conn })
}

// finish stops the peer. It fails the test on output to stderr and on events that were never awaited, except probes and
// link state.
func (p *peer) finish() {
	p.t.Helper()
	p.do("quit")
	deadline := time.NewTimer(timeout)
	defer deadline.Stop()
	for open := true; open; {
		select {
		case e, ok := <-p.events:
			if open = ok; ok {
				p.pending = append(p.pending, e)
			}
		case <-deadline.C:
			p.t.Fatalf("%s did not exit", p.name)
		}
	}
	for _, e := range p.pending {
		if e.Event != "state" && !strings.HasPrefix(e.ID, probeID) {
			p.t.Errorf("%s: unexpected event: %s", p.name, e)
		}
	}
	if problem := p.exitError(); problem != "" {
		p.t.Errorf("%s: %s", p.name, problem)
	}
}

const probeID = "probe"

// probe sends messages on link until one arrives on the receiver's link at. A direct receiver at another node is
// unreachable until its address has propagated.
func (p *peer) probe(link string, receiver *peer, at string) {
	p.t.Helper()
	arrived := func(e event) bool { return e.Event == "message" && e.Link == at }
	for start, i := time.Now(), 0; !slices.ContainsFunc(receiver.pending, arrived); i++ {
		probe := fmt.Sprint(probeID, i)
		p.send(link, probe, "size=0")
		p.outcome(link, probe)
		select {
		case e := <-receiver.events:
			if e.terminal() {
				p.t.Fatalf("%s: %s", receiver.name, e)
			}
			receiver.pending = append(receiver.pending, e)
		case <-time.After(20 * time.Millisecond):
		}
		if time.Since(start) > timeout {
			p.t.Fatalf("%s received no probe", receiver.name)
		}
	}
}
