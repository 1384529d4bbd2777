package messaging

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/waypoint/client"
)

// A rerun produces the same message IDs, and different content produces different ones.
func TestMessageIDsAreDeterministic(t *testing.T) {
	ids := func(p *pub, lines string) (all []any) {
		t.Helper()
		p.Env, p.producer, p.lines, p.from, p.maxBytes = &command.Env{}, "p", true, 1, 100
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
			all = append(all, m.ID)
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

// Losing the link while resending loses no message. The second connection takes 3 of 100 messages, and the third takes
// all.
func TestLinkLossWhileResendingLosesNoMessage(t *testing.T) {
	url, got := scriptedNode(t, connScript{credit: 100}, connScript{credit: 3}, connScript{credit: 1000, accepts: true})
	code, out, stderr := posthouse.Run("pub", "orders", "x", "--count", "120", "--url", url)
	if ids := got(); code != 0 || len(ids) != 120 || !strings.Contains(out, "120 accepted, 0 refused, 0 unknown") {
		t.Errorf("exit %d, %d messages were accepted: %s%s", code, len(ids), out, stderr)
	}
}

// A message that got no credit is sent after the resent ones.
func TestMessageWithoutCreditIsSentLater(t *testing.T) {
	url, got := scriptedNode(t, connScript{credit: 5, abortDelay: 100 * time.Millisecond}, connScript{credit: 1000, accepts: true})
	code, out, stderr := posthouse.Run("pub", "orders", "x", "--count", "20", "--url", url)
	if ids := got(); code != 0 || len(ids) != 20 {
		t.Errorf("exit %d, %d messages were accepted: %s%s", code, len(ids), out, stderr)
	}
}

// An interrupted command advises a plain rerun within the deduplication window, and --from beyond it.
func TestInterruptedPubExplainsHowToRerun(t *testing.T) {
	for _, s := range []struct {
		takes  uint32
		advice string
		warned bool
	}{{40, "rerun the same command within 9m", false}, {55, "rerun with --from 56;", true}} {
		url, got := scriptedNode(t, connScript{credit: s.takes, accepts: true})
		code, _, stderr := posthouse.Run("pub", "orders", "x", "--count", "60", "--producer", "p", "--window", "5", "--timeout", "1s",
			"--url", url)
		if code != exit.Unsent || !strings.Contains(stderr, s.advice) ||
			strings.Contains(stderr, "left the deduplication window") != s.warned {
			t.Errorf("exit %d after %d of 60 messages, want %q: %s", code, s.takes, s.advice, stderr)
		}
		first := got()
		url, got = scriptedNode(t, connScript{credit: 100, accepts: true})
		if code, _, stderr := posthouse.Run("pub", "orders", "x", "--count", "60", "--producer", "p", "--from", fmt.Sprint(s.takes+1),
			"--url", url); code != 0 {
			t.Errorf("exit %d: %s", code, stderr)
		}
		rest := got()
		maps.Copy(first, rest)
		if len(rest) != 60-int(s.takes) || len(first) != 60 {
			t.Errorf("the second run published %d messages, and both %d", len(rest), len(first))
		}
	}
}

func TestPubAndSubPreferANodeWithAQuorum(t *testing.T) {
	healthy, partitioned := connScript{credit: 1, accepts: true}, connScript{credit: 1, accepts: true, partitioned: true}
	for want, scripts := range [][2]connScript{{partitioned, partitioned}, {partitioned, healthy}} {
		first, gotFirst := scriptedNode(t, scripts[0])
		second, gotSecond := scriptedNode(t, scripts[1])
		code, _, stderr := posthouse.Run("pub", "orders", "x", "--producer", "p", "--url", first+","+second)
		if got := []int{len(gotFirst()), len(gotSecond())}; code != 0 || got[want] != 1 {
			t.Errorf("pub: exit %d, and the nodes got %v messages; want one at node %d: %s", code, got, want, stderr)
		}
	}
	first, _ := scriptedNode(t, partitioned)
	second, _ := scriptedNode(t, healthy)
	if code, _, stderr := posthouse.Run("sub", "orders", "--idle", "1ms", "--url", first+","+second); code != 0 {
		t.Errorf("sub: exit %d: %s", code, stderr)
	}
}

func TestInterruptedPubDoesNotClaimATimeout(t *testing.T) {
	url, _ := scriptedNode(t, connScript{})
	c, err := client.Connect(t.Context(), url, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	publisher, err := c.NewPublisher(t.Context(), "orders", nil)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	time.AfterFunc(100*time.Millisecond, cancel)
	p := pipeline{publisher: publisher, window: 1, bar: output.Progress(io.Discard, 1, "")}
	r, err := p.run(ctx, func() (client.Message, error) { return client.Message{}, nil })
	if err != nil || !strings.HasPrefix(r.Error, "interrupted") || r.Unsent == 0 || r.Accepted+r.Refused+r.Unknown != 0 {
		t.Errorf("got %+v, %v", r, err)
	}
}

func TestPubTellsUnknownOutcomesFromUnsentMessages(t *testing.T) {
	// The connection outlasts the command. If it ended just as the sixth send began, go-amqp would not say whether that
	// message was sent, and the client would rightly count it as unknown.
	url, _ := scriptedNode(t, connScript{credit: 5, abortDelay: time.Hour})
	code, out, stderr := posthouse.Run("pub", "orders", "x", "--count", "8", "--timeout", "500ms", "--url", url, "-o", "json")
	var r pubResult
	if err := json.Unmarshal([]byte(out), &r); err != nil || code != exit.Unsent || r.Unknown != 5 || r.Unsent != 3 {
		t.Errorf("exit %d: %s%s", code, out, stderr)
	}
}

// connScript describes how the fake node treats one connection.
type connScript struct {
	credit      uint32 // link credit
	accepts     bool   // if false, settle nothing and abort when the credit is used up
	abortDelay  time.Duration
	partitioned bool // refuse receivers, as a node without a quorum does on $quorum

	dropsSubscriber bool // abort when a receiver grants credit
	deduplicatesAll bool // announce a window even to a link that names no producer
}

// scriptedNode serves one connection per script. accepted stops the node and returns the IDs of the accepted messages.
func scriptedNode(t *testing.T, scripts ...connScript) (url string, accepted func() map[any]bool) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ids := map[any]bool{}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for _, m := range scripts {
			nc, err := l.Accept()
			if err != nil {
				return
			}
			endpoint.Accept(nc, endpoint.Config{ContainerID: "scripted", Budget: endpoint.NewBudget(1 << 30)},
				&scriptedLink{connScript: m, ids: ids}).Run(context.Background())
		}
	}()
	t.Cleanup(func() { l.Close(); <-done })
	return "amqp://" + l.Addr().String(), func() map[any]bool { l.Close(); <-done; return ids }
}

type scriptedLink struct {
	endpoint.BaseHandler
	connScript
	got uint32
	ids map[any]bool
}

func (m *scriptedLink) Attached(l endpoint.Link) {
	r, ok := l.(*endpoint.Receiver)
	switch {
	case !ok && m.partitioned:
		l.Refuse(&amqp.Error{Condition: amqp.ErrCondDetachForced, Info: map[amqp.Symbol]any{"reason": "no-quorum"}})
		return
	case !ok:
		l.(*endpoint.Sender).Accept(l.AttachResponse())
		return
	}
	answer := r.AttachResponse()
	if r.Remote().Properties["posthouse:producer"] != nil || m.deduplicatesAll {
		answer.Properties = map[amqp.Symbol]any{"posthouse:producer-window": uint64(600_000), "posthouse:producer-messages": uint64(50)}
	}
	r.Accept(answer, m.credit)
}

func (m *scriptedLink) Credit(s *endpoint.Sender) {
	if m.dropsSubscriber {
		s.Conn().Abort()
		return
	}
	m.BaseHandler.Credit(s)
}

func (m *scriptedLink) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	if m.got++; !m.accepts {
		if m.got == m.credit {
			time.AfterFunc(m.abortDelay, r.Conn().Abort)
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
