package cli

import (
	"context"
	"fmt"
	"maps"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// The ids of a command are the same each time that it is run, and others where it is another.
func TestMessageIDsAreOfTheCommand(t *testing.T) {
	ids := func(p *pub, lines string) (all []any) {
		t.Helper()
		p.common, p.producer, p.lines, p.from = &common{}, "p", true, 1
		next, _, err := p.source([]string{"orders"}, strings.NewReader(lines))
		if err == nil {
			next, err = p.withMessageIDs(next)
		}
		if err != nil {
			t.Fatal(err)
		}
		for {
			m, err := next()
			if err != nil {
				return all
			}
			all = append(all, m.Properties.MessageID)
		}
	}
	first := ids(&pub{}, "a\na\nb\n")
	if len(first) != 3 || first[0] == first[1] {
		t.Errorf("ids %v", first)
	}
	if again := ids(&pub{}, "a\na\nb\nc\n"); fmt.Sprint(again[:3]) != fmt.Sprint(first) {
		t.Errorf("ids %v, were %v", again, first)
	}
	for what, other := range map[string][]any{
		"another line":     ids(&pub{}, "b\n"),
		"another subject":  ids(&pub{subject: "s"}, "a\n"),
		"another property": ids(&pub{properties: []string{"k=v"}}, "a\n"),
	} {
		if other[0] == first[0] {
			t.Errorf("%s has the id of the first", what)
		}
	}
}

// A link that is lost while messages are sent again loses none of those that were not sent yet: the second takes 3 of 100, and the third all.
func TestALinkIsLostWhileMessagesAreSentAgain(t *testing.T) {
	url, got := moody(t, mood{takes: 100}, mood{takes: 3}, mood{takes: 1000, accepts: true})
	code, out, stderr := run("pub", "orders", "x", "--count", "120", "--producer", "p", "--url", url)
	if ids := got(); code != 0 || len(ids) != 120 || !strings.Contains(out, "120 accepted, 0 refused, 0 unknown") {
		t.Errorf("exit %d, %d messages were accepted: %s%s", code, len(ids), out, stderr)
	}
}

// A message that got no credit is sent, too, if the link goes on after that with what has no outcome.
func TestAMessageWithoutCreditWaitsItsTurn(t *testing.T) {
	url, got := moody(t, mood{takes: 5, lingers: 1500 * time.Millisecond}, mood{takes: 1000, accepts: true})
	code, out, stderr := run("pub", "orders", "x", "--count", "20", "--producer", "p", "--timeout", "1s", "--url", url)
	if ids := got(); code != 0 || len(ids) != 20 {
		t.Errorf("exit %d, %d messages were accepted: %s%s", code, len(ids), out, stderr)
	}
}

// A command that was cut off may be run again from its beginning if that is still known, and says where to go on if not.
func TestHowToRunAgain(t *testing.T) {
	for _, s := range []struct {
		takes  uint32
		advice string
		warned bool
	}{{40, "run it again as it is within 9m", false}, {55, "run it again with --from 56:", true}} {
		url, got := moody(t, mood{takes: s.takes, accepts: true})
		code, _, stderr := run("pub", "orders", "x", "--count", "60", "--producer", "p", "--timeout", "1s", "--url", url)
		if code != ExitUnsent || !strings.Contains(stderr, s.advice) || strings.Contains(stderr, "not known any more") != s.warned {
			t.Errorf("exit %d after %d of 60 messages, want %q: %s", code, s.takes, s.advice, stderr)
		}
		first := got()
		url, got = moody(t, mood{takes: 100, accepts: true})
		if code, _, stderr := run("pub", "orders", "x", "--count", "60", "--producer", "p", "--from", fmt.Sprint(s.takes+1), "--url", url); code != 0 {
			t.Errorf("exit %d: %s", code, stderr)
		}
		rest := got()
		maps.Copy(first, rest)
		if len(rest) != 60-int(s.takes) || len(first) != 60 {
			t.Errorf("the second run published %d messages, and both %d", len(rest), len(first))
		}
	}
}

// mood is what a node does with a connection.
type mood struct {
	takes   uint32 // gives so much credit
	accepts bool   // else it answers nothing, and breaks the connection when it has them all
	lingers time.Duration
}

// moody is a node that has a mood for each connection, one after the other. The second result lists the message-ids that it has accepted.
func moody(t *testing.T, moods ...mood) (url string, accepted func() map[any]bool) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ids := map[any]bool{}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for _, m := range moods {
			nc, err := l.Accept()
			if err != nil {
				return
			}
			endpoint.Accept(nc, endpoint.Config{ContainerID: "moody", Budget: endpoint.NewBudget(1 << 30)}, &moodyLink{mood: m, ids: ids}).Run(context.Background())
		}
	}()
	t.Cleanup(func() { l.Close(); <-done })
	return "amqp://" + l.Addr().String(), func() map[any]bool { l.Close(); <-done; return ids }
}

type moodyLink struct {
	endpoint.BaseHandler
	mood
	got uint32
	ids map[any]bool
}

func (m *moodyLink) Attached(l endpoint.Link) {
	r := l.(*endpoint.Receiver)
	answer := r.AttachResponse()
	answer.Properties = map[amqp.Symbol]any{"posthouse:producer-window": uint64(600_000), "posthouse:producer-messages": uint64(50)}
	r.Accept(answer, m.takes)
}

func (m *moodyLink) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	if m.got++; !m.accepts {
		if m.got == m.takes {
			time.AfterFunc(m.lingers, r.Conn().Abort)
		}
		return
	}
	var s amqp.Sections
	if err := s.Scan(d.Message.Bytes()); err != nil {
		panic(err)
	}
	raw, _ := s.Property(amqp.PropertyMessageID)
	id, _ := raw.Value()
	m.ids[id] = true
	r.Settle(d.Ref, amqp.Accepted{}, nil)
}
