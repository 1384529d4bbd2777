package client

// The tests against real nodes are in test/e2e/client.

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
)

func TestBadInputIsNamedAndNoPasswordIsShown(t *testing.T) {
	connect := func(urls string, o Options) error {
		_, err := Connect(t.Context(), urls, &o)
		return err
	}
	subscribe := func(s Subscription) error { return s.validate() }
	for want, err := range map[string]error{
		"no URL":                   connect(" ", Options{}),
		`"a:5672" must have`:       connect("a:5672", Options{}),
		`"amqp://a/vhost" has a`:   connect("amqp://a/vhost", Options{}),
		"percent-encode":           connect("amqp://alice:secret,secret@a", Options{}),
		"begin the URL with amqps": connect("amqp://a", Options{TLS: new(tls.Config)}),
		"Options.User":             connect("amqp://a", Options{Password: "secret"}),
		"Options.IdleTimeout is 5": connect("amqp://a", Options{IdleTimeout: 5}),
		"no PEM certificate":       connect("amqps://a", Options{CAFile: "doc.go"}),
		"Subscription.Address":     subscribe(Subscription{}),
		"Subscription.Shared":      subscribe(Subscription{Address: "a", Shared: true}),
		"Subscription.Limits":      subscribe(Subscription{Address: "a", Limits: Limits{MaxMessages: 1}}),
		"limits of a queue":        subscribe(Subscription{Address: "a", Queue: true, Limits: Limits{MaxMessages: 1}}),
		"Limits.MaxAge is 3.6µs":   subscribe(Subscription{Address: "a", Durable: "d", Limits: Limits{MaxAge: 3600}}),
	} {
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "secret") || IsTemporary(err) {
			t.Errorf("got %v, want a permanent error with %q", err, want)
		}
	}
}

// The client repeats these names, so that its types need no documentation from the server's.
func TestClientKnowsEveryLimitOfTheServer(t *testing.T) {
	known := map[string]bool{}
	for _, f := range new(Limits).fields() {
		known[f.property] = true
	}
	for _, f := range model.LimitFields() {
		if !known[f.Name] {
			t.Errorf("Limits has no field for %s", f.Name)
		}
	}
}

func TestG18OverriddenLimitsAreLogged(t *testing.T) {
	var logged strings.Builder
	c := &Client{options: Options{Logger: slog.New(slog.NewTextHandler(&logged, nil))}}
	requested := Limits{
		MaxAge: Unlimited, KeepDropped: 30 * 24 * time.Hour, MaxMessages: 500, // lowered
		MaxBytes: 10, LastValue: On, Overflow: Suspend, // set by an operator
		AckTimeout: time.Second + time.Microsecond, // only rounded
	}
	granted := Limits{
		MaxAge: time.Hour, KeepDropped: 7 * 24 * time.Hour, MaxMessages: 100,
		MaxBytes: 1000, LastValue: Off, Overflow: DropOldest,
		AckTimeout: time.Second, MaxInFlight: 1000,
	}
	c.logOverriddenLimits(&Subscription{Durable: "billing", Limits: requested}, granted)

	lines := []string{
		"max-age is 1h0m0s instead of none", "keep-dropped is 7d instead of 30d", "max-messages is 100 instead of 500",
		"max-bytes is 1000 instead of 10", "last-value is false instead of true", "overflow is drop-oldest instead of suspend",
	}
	for _, want := range lines {
		if got := logged.String(); !strings.Contains(got, want) || strings.Count(got, "\n") != len(lines) {
			t.Errorf("want %d lines, one with %q:\n%s", len(lines), want, got)
		}
	}
}

func TestGapDescribesItsCauses(t *testing.T) {
	for want, g := range map[string]Gap{
		"1 message lost (max-age)":                      {Messages: 1, Causes: map[Cause]uint64{CauseMaxAge: 1}},
		"42 messages lost (2 expired, 40 max-age)":      {Messages: 42, Causes: map[Cause]uint64{CauseMaxAge: 40, CauseExpired: 2}},
		"an unknown number of messages lost (restored)": {UnknownCause: CauseRestored},
	} {
		if got := g.String(); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestOnlyARepeatedGapIsReduced(t *testing.T) {
	report := func(messages, total uint64) *Delivery {
		d := &Delivery{Sequence: 1}
		annotation := amqp.Map{{Key: "messages", Value: messages}, {Key: "total", Value: total}}
		d.Raw, _ = Decode((&amqp.Message{MessageAnnotations: amqp.Map{{Key: amqp.Symbol(annotationGap), Value: annotation}}}).Append(nil))
		return d
	}
	for _, test := range []struct {
		name                  string
		isShared              bool
		messages, total, want uint64
	}{
		{name: "partly repeated", messages: 55, total: 55, want: 15},
		{name: "new", messages: 15, total: 55, want: 15},
		{name: "counters restarted", messages: 7, total: 7, want: 7},
		{name: "another consumer's", isShared: true, messages: 5, total: 40, want: 5},
	} {
		f := gapFilter{allowsRepeats: test.isShared}
		f.filter(report(40, 40))
		f.linkChanged()
		if g := f.filter(report(test.messages, test.total)); g == nil || g.Messages != test.want {
			t.Errorf("%s: got %+v, want %d messages", test.name, g, test.want)
		}
	}
}

func TestGapOfADirectSubscriberIsNeverARepeat(t *testing.T) {
	annotation := amqp.Map{{Key: "messages", Value: uint64(5)}, {Key: "total", Value: uint64(5)}}
	d := new(Delivery)
	d.Raw, _ = Decode((&amqp.Message{MessageAnnotations: amqp.Map{{Key: amqp.Symbol(annotationGap), Value: annotation}}}).Append(nil))
	var f gapFilter
	if g := f.filter(d); g == nil || g.Messages != 5 || g.UnknownCause != "" {
		t.Errorf("on the first link: got %+v, want 5 messages", g)
	}
	f.linkChanged()
	if g := f.filter(d); g == nil || g.Messages != 5 || g.UnknownCause != CauseDisconnected {
		t.Errorf("on the second link: got %+v, want 5 messages and the disconnection", g)
	}
}

func TestGapHasTheRangesOfItsMessages(t *testing.T) {
	report := store.GapReport{Messages: 8, Ranges: []model.GapRange{
		{From: 1, Through: 5, Messages: 5, Cause: model.CauseMaxAge},
		{From: 10, Through: 20, Messages: 3, Cause: model.CauseExpired},
	}}
	annotations := amqp.Map{{Key: amqp.Symbol(annotationGap), Value: report.Annotation()}}
	m, err := Decode((&amqp.Message{MessageAnnotations: annotations}).Append(nil))
	if err != nil {
		t.Fatal(err)
	}
	older := GapRange{From: 1, Through: 5, Messages: 5, Cause: CauseMaxAge}
	newer := GapRange{From: 10, Through: 20, Messages: 3, Cause: CauseExpired}
	wantRanges := func(what string, g *Gap, want ...GapRange) {
		t.Helper()
		if !slices.Equal(g.Ranges, want) {
			t.Errorf("%s: got %+v, want %+v", what, g.Ranges, want)
		}
	}
	g := GapOf(m)
	wantRanges("decoded", g, older, newer)
	g.keepLast(4)
	wantRanges("part of a range is repeated", g, GapRange{From: 1, Through: 5, Messages: 1, Cause: CauseMaxAge}, newer)
	g.keepLast(3)
	wantRanges("a whole range is repeated", g, newer)
	wantRanges("joined", joinGaps(&Gap{Ranges: []GapRange{older}}, g), older, newer)
	g.keepLast(0)
	wantRanges("all is repeated", g)
}

func TestDroppedMessageDoesNotHoldThePositionOfAReplay(t *testing.T) {
	r := newReplayCursor()
	r.track(&Delivery{Sequence: 10})
	r.settle(10, Retried)
	r.track(&Delivery{Sequence: 20})
	if got := r.position(); got != 10 {
		t.Errorf("the position is %d, want that of the retried message", got)
	}
	r.track(&Delivery{Sequence: 30, Gap: &Gap{Messages: 2}})
	if got := r.position(); got != 20 {
		t.Errorf("after a gap the position is %d, want that of the message that the application still has", got)
	}
}

// go-amqp's writer is then blocked, and go-amqp waits for it before it closes the connection.
func TestSilentPeerReleasesABlockedWriter(t *testing.T) {
	local, remote := net.Pipe()
	defer remote.Close()
	s := newSocket(local, 10*time.Millisecond, func(error) { local.Close() })
	written := make(chan error)
	go func() {
		var err error
		for err == nil {
			_, err = s.Write(make([]byte, maxUnwritten))
		}
		written <- err
	}()
	if _, err := s.Read(make([]byte, 1)); err == nil || !strings.Contains(err.Error(), "silent") {
		t.Errorf("Read: got %v", err)
	}
	<-written
}

// script plays a node. It returns the encoded frames that answer a frame of the client.
type script func(amqp.Frame) []byte

// answerAll returns a script that answers each request, and calls onCredit for each flow that grants credit.
func answerAll(onCredit func(channel uint16, flow *amqp.Flow) []byte) script {
	return func(frame amqp.Frame) []byte { return answer(frame, onCredit) }
}

func ignoreCredit(uint16, *amqp.Flow) []byte { return nil }

// serveScript serves one client.
func serveScript(nc net.Conn, node script) {
	defer nc.Close()
	var in []byte
	buf := make([]byte, maxFrameSize)
	for {
		n, err := nc.Read(buf)
		if err != nil {
			return
		}
		in = append(in, buf[:n]...)
		for len(in) >= amqp.FrameHeaderSize {
			if header := in[:amqp.FrameHeaderSize]; string(header[:4]) == "AMQP" {
				nc.Write(header)
				if isSASL := header[4] == 3; isSASL {
					nc.Write(amqp.AppendSASLFrame(nil, &amqp.SASLMechanisms{Mechanisms: []amqp.Symbol{"ANONYMOUS"}}))
				}
				in = in[len(header):]
				continue
			}
			frame, rest, ok, _ := amqp.NextFrame(in, maxFrameSize)
			if !ok {
				break
			}
			in = rest
			nc.Write(node(frame))
		}
	}
}

func answer(frame amqp.Frame, onCredit func(channel uint16, flow *amqp.Flow) []byte) []byte {
	if frame.Type != amqp.FrameAMQP {
		return amqp.AppendSASLFrame(nil, &amqp.SASLOutcome{Code: amqp.SASLOK})
	}
	performative, _, _ := amqp.DecodePerformative(frame.Body)
	switch p := performative.(type) {
	case *amqp.Begin:
		p.RemoteChannel = amqp.Some(frame.Channel)
		p.IncomingWindow = 0
	case *amqp.Attach:
		if p.Role == amqp.RoleSender {
			// The sender gets credit, but the session's window stays closed.
			p.Role = amqp.RoleReceiver
			zero := amqp.Some[uint32](0)
			credit := amqp.Flow{NextIncomingID: zero, Handle: amqp.Some(p.Handle), DeliveryCount: zero, LinkCredit: amqp.Some[uint32](1)}
			return amqp.AppendFrame(amqp.AppendFrame(nil, frame.Channel, p), frame.Channel, &credit)
		}
		p.Role = amqp.RoleSender
		p.InitialDeliveryCount = amqp.Some[uint32](0)
	case *amqp.Flow:
		return onCredit(frame.Channel, p)
	case *amqp.Disposition, nil:
		return nil
	}
	return amqp.AppendFrame(nil, frame.Channel, performative)
}

// connectToScript returns a client of serveScript.
func connectToScript(t *testing.T, node script) *Client {
	t.Helper()
	return connectToServer(t, func(listener net.Listener) {
		nc, err := listener.Accept()
		listener.Close()
		if err == nil {
			serveScript(nc, node)
		}
	})
}

// connectToServer runs serve in the background, and returns a client of its listener.
func connectToServer(t *testing.T, serve func(net.Listener)) *Client {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	go serve(listener)
	c, err := Connect(t.Context(), "amqp://"+listener.Addr().String(), &Options{IdleTimeout: time.Minute, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// A node closes the session's window while a large message waits for a slow receiver or for the store.
func TestAbortFailsAMessageThatWaitsForTheSessionWindow(t *testing.T) {
	c := connectToScript(t, answerAll(ignoreCredit))
	defer c.Close()
	ctx, cancel := context.WithTimeout(t.Context(), defaultTimeout/2)
	defer cancel()
	p, err := c.NewPublisher(ctx, "large", nil)
	if err != nil {
		t.Fatal(err)
	}
	receipt, err := p.PublishAsync(ctx, Message{})
	if err != nil {
		t.Fatal(err)
	}
	brief, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
	defer cancel()
	if err := receipt.Wait(brief); !errors.Is(err, context.DeadlineExceeded) {
		t.Fatalf("the message does not wait: %v", err)
	}
	p.Abort()
	if err := receipt.Wait(ctx); !errors.Is(err, ErrClosed) || errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("got %v, want only ErrClosed", err)
	}
}

// A node aborts a large message whose publisher is lost. With a prefetch of 1, the credit for it is all that the link has.
func TestAbortedDeliveryCostsNoCredit(t *testing.T) {
	var sent uint32
	onCredit := func(channel uint16, flow *amqp.Flow) (frames []byte) {
		if flow.DeliveryCount.Value+flow.LinkCredit.Value <= sent {
			return nil
		}
		payload := (&amqp.Message{Value: "whole"}).Append(nil)
		isFirst := sent == 0
		transfer := amqp.Transfer{DeliveryID: amqp.Some(sent), DeliveryTag: []byte{byte(sent)}, MessageFormat: amqp.Some[uint32](0), More: isFirst}
		frames = append(amqp.AppendTransferFrame(nil, channel, &transfer, len(payload)), payload...)
		if isFirst {
			frames = amqp.AppendFrame(frames, channel, &amqp.Transfer{Aborted: true})
		}
		sent++
		return frames
	}
	c := connectToScript(t, answerAll(onCredit))
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	var bodies []string
	err := c.Consume(ctx, Subscription{Address: "large", Prefetch: 1, StopAfter: 1}, func(d *Delivery) error {
		bodies = append(bodies, string(d.Body))
		return nil
	})
	if err := errors.Join(err, c.Close()); err != nil || len(bodies) != 1 || bodies[0] != "whole" {
		t.Errorf("received %q, with the error %v", bodies, err)
	}
}
