package router

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// traveller is a publisher that loses its connection and comes back, always as the same container and link.
type traveller struct {
	endpoint.BaseHandler
	t        *testing.T
	attach   amqp.Attach
	answer   *amqp.Attach // set before link is told
	socket   *mutedConn
	link     chan *endpoint.Sender
	credit   chan struct{}
	outcomes chan endpoint.Outcome
}

// mutedConn is a socket on which nothing more is heard once it is muted.
type mutedConn struct {
	net.Conn
	muted  atomic.Bool
	closed chan struct{}
	once   sync.Once
}

func (c *mutedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if c.muted.Load() {
		<-c.closed
		return 0, net.ErrClosed
	}
	return n, err
}

func (c *mutedConn) Close() error {
	c.once.Do(func() { close(c.closed) })
	return c.Conn.Close()
}

// comes connects, with what it has not settled; nil: it begins anew.
func comes(t *testing.T, r *Router, mode amqp.ReceiverSettleMode, unsettled ...amqp.UnsettledDelivery) *traveller {
	t.Helper()
	nc, err := net.Dial("tcp", r.cfg.Clients.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	x := &traveller{
		t: t, socket: &mutedConn{Conn: nc, closed: make(chan struct{})}, link: make(chan *endpoint.Sender, 1), credit: make(chan struct{}, 1), outcomes: make(chan endpoint.Outcome, 100),
		attach: amqp.Attach{Name: "road", SndSettleMode: amqp.SenderMixed, RcvSettleMode: mode, Source: &amqp.Source{}, Target: &amqp.Target{Address: "a"}, Unsettled: unsettled},
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_ = endpoint.Client(x.socket, endpoint.Config{ContainerID: "traveller", CloseTimeout: time.Millisecond}, x).Run(ctx)
	}()
	t.Cleanup(func() { x.socket.Close(); cancel(); <-ended })
	return x
}

func (x *traveller) Opened(c *endpoint.Conn, _ *amqp.Open) {
	if s, err := c.Begin(); err == nil {
		_, _ = s.NewSender(x.attach, nil)
	}
}

func (x *traveller) Attached(l endpoint.Link) {
	x.answer = l.Remote()
	x.link <- l.(*endpoint.Sender)
}

func (x *traveller) Credit(*endpoint.Sender) {
	select {
	case x.credit <- struct{}{}:
	default:
	}
}

func (x *traveller) Outcome(_ *endpoint.Sender, o *endpoint.Outcome) { x.outcomes <- *o }

// attached waits for the link and for credit, and returns what the node knows.
func (x *traveller) attached() (*endpoint.Sender, string) {
	x.t.Helper()
	l := waitFor(x.t, x.link, "the link")
	waitFor(x.t, x.credit, "credit")
	known := ""
	for _, u := range x.answer.Unsettled {
		known += fmt.Sprintf("%s %T;", u.Tag, u.State)
	}
	return l, known
}

func waitFor[T any](t *testing.T, c <-chan T, what string) (v T) {
	t.Helper()
	select {
	case v = <-c:
	case <-time.After(hangs):
		t.Fatalf("%s does not come", what)
	}
	return v
}

func (x *traveller) send(l *endpoint.Sender, tag string, resume bool, body string) {
	x.t.Helper()
	if _, err := l.Send(&endpoint.Outgoing{Tag: []byte(tag), Resume: resume, Tail: amqp.AppendBinary([]byte{0, 0x53, 0x75}, []byte(body)), Cookie: tag}, nil); err != nil {
		x.t.Fatal(err)
	}
}

// sendWithCredit sends a message as soon as the link has credit.
func (x *traveller) sendWithCredit(l *endpoint.Sender, body string) endpoint.SendRef {
	x.t.Helper()
	for l.Credit() == 0 {
		waitFor(x.t, x.credit, "credit")
	}
	ref, err := l.Send(&endpoint.Outgoing{Tail: payload(body)}, nil)
	if err != nil {
		x.t.Fatal(err)
	}
	return ref
}

// wantOutcome waits for the outcome of a message.
func (x *traveller) wantOutcome(tag string, state amqp.DeliveryState) {
	x.t.Helper()
	o := waitFor(x.t, x.outcomes, "the outcome of "+tag)
	if o.Cookie != tag || o.Lost || fmt.Sprintf("%T", o.State) != fmt.Sprintf("%T", state) {
		x.t.Fatalf("got %+v, want %T for %s", o, state, tag)
	}
}

func unsettled(tags ...string) []amqp.UnsettledDelivery {
	list := []amqp.UnsettledDelivery{}
	for _, tag := range tags {
		list = append(list, amqp.UnsettledDelivery{Tag: []byte(tag)})
	}
	return list
}

// capturing is a store that answers when the test says so.
type capturing struct {
	*fakeStore
	receipts chan store.Receipt
}

func newCapturing() *capturing {
	s := &capturing{&fakeStore{admission: store.Admission{Kind: store.Durable}}, make(chan store.Receipt, 100)}
	s.answer = func(p store.Publish) { s.receipts <- p.Receipt }
	return s
}

func (s *capturing) wantKept(t *testing.T, n int) {
	t.Helper()
	if got := s.len(); got != n {
		t.Errorf("%d messages were published, want %d", got, n)
	}
}

// gone waits until the router has noticed that a publisher is.
func gone(t *testing.T, r *Router) {
	t.Helper()
	eventually(t, "the publisher is gone", func() bool { return anyPublisher(r).Link == nil })
}

// answers tells how many messages have been answered as accepted.
func acceptedAt(t *testing.T, r *Router) float64 {
	return counter(t, r.fwd.Testing().Counters().Accepted)
}

// 2.6.13: a message whose outcome was not heard is not routed again.
func TestG04APublisherComesBack(t *testing.T) {
	for _, mode := range []amqp.ReceiverSettleMode{amqp.ReceiverFirst, amqp.ReceiverSecond} {
		t.Run(fmt.Sprint("answered and not heard, mode ", mode), func(t *testing.T) {
			s := newCapturing()
			r := start(t, func(c *Config) { c.Store = s })[0]
			x := comes(t, r, mode)
			l, _ := x.attached()
			x.socket.muted.Store(true)
			for _, tag := range []string{"1", "2"} {
				x.send(l, tag, false, tag)
				waitFor(t, s.receipts, "the message").Done(store.Result{Kind: store.Committed})
			}
			eventually(t, "both are answered", func() bool { return acceptedAt(t, r) == 2 })
			x.socket.Close()
			gone(t, r)

			x = comes(t, r, mode, unsettled("1", "2", "3")...)
			l, known := x.attached()
			if mode == amqp.ReceiverFirst {
				// They are settled. If the client has read it, it may have used the tags again for messages that never came.
				if known != "" {
					t.Errorf("the node knows %q of what is settled", known)
				}
				return
			}
			if want := "1 amqp.Accepted;2 amqp.Accepted;"; known != want {
				t.Errorf("the node knows %q, want %q", known, want)
			}
			x.send(l, "1", true, "")
			x.wantOutcome("1", amqp.Accepted{})
			s.wantKept(t, 2)
			x.send(l, "3", false, "three")
			waitFor(t, s.receipts, "the message").Done(store.Result{Kind: store.Committed})
			x.wantOutcome("3", amqp.Accepted{})
		})
	}
	t.Run("on its way", func(t *testing.T) {
		s := newCapturing()
		r := start(t, func(c *Config) { c.Store = s })[0]
		x := comes(t, r, amqp.ReceiverFirst)
		l, _ := x.attached()
		var receipts []store.Receipt
		for _, tag := range []string{"1", "2", "3", "4"} {
			x.send(l, tag, false, tag)
			receipts = append(receipts, waitFor(t, s.receipts, "the message"))
		}
		receipts[0].Done(store.Result{Kind: store.Committed})
		x.wantOutcome("1", amqp.Accepted{})
		x.socket.Close()
		gone(t, r)
		receipts[1].Done(store.Result{Kind: store.Rejected, Err: amqp.Errorf("test:full", "full")})
		x = comes(t, r, amqp.ReceiverFirst, unsettled("2", "3", "4")...)
		l, known := x.attached()
		want := "2 amqp.Rejected;3 <nil>;4 <nil>;"
		if known != want {
			t.Errorf("the node knows %q, want %q", known, want)
		}
		x.send(l, "3", true, "")
		receipts[2].Done(store.Result{Kind: store.Committed})
		x.wantOutcome("3", amqp.Accepted{})
		receipts[3].Done(store.Result{Kind: store.Committed})
		x.send(l, "4", true, "")
		x.wantOutcome("4", amqp.Accepted{})
		x.send(l, "2", true, "")
		x.wantOutcome("2", amqp.Rejected{})
		s.wantKept(t, 4)
		x.socket.Close()
		gone(t, r)
		eventually(t, "nothing is counted but what is remembered", func() bool {
			_, bytes := r.fwd.Testing().ResumeState()
			return r.fwd.Budget.Used() == bytes
		})
		r.fwd.Testing().ExpireResumeState(time.Now().Add(forward.TestingResumeTTL))
		if n := r.fwd.Budget.Used(); n != 0 {
			t.Errorf("%d bytes are counted for ever", n)
		}
	})
	t.Run("lost twice", func(t *testing.T) {
		s := newCapturing()
		r := start(t, func(c *Config) { c.Store = s })[0]
		x := comes(t, r, amqp.ReceiverFirst)
		l, _ := x.attached()
		var receipts []store.Receipt
		for _, tag := range []string{"1", "2"} {
			x.send(l, tag, false, tag)
			receipts = append(receipts, waitFor(t, s.receipts, "the message"))
		}
		x.socket.Close()
		gone(t, r)
		x = comes(t, r, amqp.ReceiverFirst, unsettled("1", "2")...)
		l, _ = x.attached()
		x.send(l, "1", true, "") // and 2 is not resumed yet
		eventually(t, "it is resumed", func() bool {
			return anyPublisher(r).Resumed == 1
		})
		x.socket.Close()
		gone(t, r)
		for _, receipt := range receipts {
			receipt.Done(store.Result{Kind: store.Committed})
		}
		x = comes(t, r, amqp.ReceiverFirst, unsettled("1", "2")...)
		if _, known := x.attached(); known != "1 amqp.Accepted;2 amqp.Accepted;" {
			t.Errorf("the node knows %q", known)
		}
		s.wantKept(t, 2)
	})
	t.Run("unknown", func(t *testing.T) {
		s := newCapturing()
		r := start(t, func(c *Config) { c.Store = s })[0]
		x := comes(t, r, amqp.ReceiverFirst)
		l, _ := x.attached()
		x.send(l, "1", false, "1")
		receipt := waitFor(t, s.receipts, "the message")
		x.socket.Close()
		gone(t, r)
		x = comes(t, r, amqp.ReceiverFirst, unsettled("1")...)
		l, _ = x.attached()
		x.send(l, "1", true, "")
		receipt.Done(store.Result{Kind: store.Unknown})
		if o := waitFor(t, x.outcomes, "the end of the link"); !o.Lost {
			t.Errorf("got %+v", o)
		}
	})
}

// Withheld messages are dropped with their link, and the client sends them again.
func TestWithheldMessagesOfAPublisherThatComesBack(t *testing.T) {
	s := newCapturing()
	s.admission.Kind = store.Wait
	r := start(t, func(c *Config) { c.Store = s })[0]
	old := comes(t, r, amqp.ReceiverFirst)
	l, _ := old.attached()
	old.send(l, "1", false, "1")
	eventually(t, "the message is withheld", func() bool { return anyPublisher(r).Blocked == 1 })
	old.socket.Close()
	eventually(t, "the message is released", func() bool {
		return r.fwd.Testing().HasSavedOutcome(wire.DigestOf("", "traveller"), wire.DigestOf("road"), "1")
	})
	x := comes(t, r, amqp.ReceiverFirst, unsettled("1")...)
	l, known := x.attached()
	if known != "" {
		t.Fatalf("the node knows %q", known)
	}
	x.send(l, "1", false, "1")
	s.admit(store.Admission{Kind: store.Durable})
	waitFor(t, s.receipts, "the message").Done(store.Result{Kind: store.Committed})
	x.wantOutcome("1", amqp.Accepted{})
	s.wantKept(t, 1)
}

// What is remembered is void as soon as the client may have used its tags for something else.
func TestG01RememberedTagsAreNotMistaken(t *testing.T) {
	lost := func(t *testing.T, s *capturing, r *Router) {
		t.Helper()
		x := comes(t, r, amqp.ReceiverFirst)
		l, _ := x.attached()
		x.send(l, "1", false, "1")
		receipt := waitFor(t, s.receipts, "the message")
		x.socket.Close()
		gone(t, r)
		receipt.Done(store.Result{Kind: store.Committed})
	}
	knowsNothing := func(t *testing.T, r *Router) {
		t.Helper()
		x := comes(t, r, amqp.ReceiverFirst, unsettled("1")...)
		if _, known := x.attached(); known != "" {
			t.Errorf("the node knows %q", known)
		}
		x.socket.Close()
		gone(t, r)
	}
	t.Run("begun anew", func(t *testing.T) {
		s := newCapturing()
		r := start(t, func(c *Config) { c.Store = s })[0]
		lost(t, s, r)
		x := comes(t, r, amqp.ReceiverFirst)
		x.attached()
		x.socket.Close()
		gone(t, r)
		knowsNothing(t, r)
	})
	for name, node := range map[string]int{"shared at one node": 0, "shared between nodes": 1} {
		t.Run(name, func(t *testing.T) {
			s := newCapturing()
			routers := start(t, func(c *Config) { c.Store = s }, plain)
			r, container := routers[0], wire.DigestOf("", "traveller")
			eventually(t, "the other node is heard", func() bool { return !r.peers.MayHaveContainer(container) })
			x := comes(t, r, amqp.ReceiverFirst)
			l, _ := x.attached()
			x.send(l, "1", false, "1")
			receipt := waitFor(t, s.receipts, "the message")
			twin := comes(t, routers[node], amqp.ReceiverFirst, unsettled("1")...)
			if _, known := twin.attached(); known != "" {
				t.Errorf("the second link gets the first link's state %q", known)
			}
			eventually(t, "the second link is known", func() bool { return node == 0 || r.peers.HasContainer(container) })
			twin.socket.Close()
			eventually(t, "the second link is gone", func() bool { return !r.peers.HasContainer(container) })
			x.socket.Close()
			gone(t, r)
			receipt.Done(store.Result{Kind: store.Committed})
			knowsNothing(t, r)
			lost(t, s, r) // either client may be the next to attach
			knowsNothing(t, r)
		})
	}
	t.Run("closed", func(t *testing.T) {
		s := newCapturing()
		r := start(t, func(c *Config) { c.Store = s })[0]
		x := comes(t, r, amqp.ReceiverFirst)
		l, _ := x.attached()
		x.send(l, "1", false, "1")
		receipt := waitFor(t, s.receipts, "the message")
		l.Detach(true, nil)
		gone(t, r)
		knowsNothing(t, r)
		receipt.Done(store.Result{Kind: store.Committed})
	})
	t.Run("another node is not heard", func(t *testing.T) {
		s := newCapturing()
		r := start(t, func(c *Config) { c.Store = s }, plain)[0]
		lost(t, s, r)
		r.peers.Testing().Silence("b")
		knowsNothing(t, r) // the client may have been there
		lost(t, s, r)      // and may go there
		knowsNothing(t, r)
	})
	t.Run("it has come from a node that was not heard", func(t *testing.T) {
		s := newCapturing()
		r := start(t, func(c *Config) { c.Store = s }, plain)[0]
		restore := r.peers.Testing().Silence("b")
		x := comes(t, r, amqp.ReceiverFirst)
		l, _ := x.attached()
		x.socket.muted.Store(true) // nobody notices that it goes there, and comes back
		x.send(l, "2", false, "2")
		receipt := waitFor(t, s.receipts, "the message")
		restore()
		x = comes(t, r, amqp.ReceiverFirst, unsettled("2")...)
		if _, known := x.attached(); known != "" {
			t.Errorf("the node knows %q", known)
		}
		receipt.Done(store.Result{Kind: store.Committed})
	})
	t.Run("at another node", func(t *testing.T) {
		s := newCapturing()
		routers := start(t, func(c *Config) { c.Store = s }, plain)
		lost(t, s, routers[0])
		x := comes(t, routers[1], amqp.ReceiverFirst, unsettled("1")...)
		if _, known := x.attached(); known != "" {
			t.Errorf("the other node knows %q", known)
		}
		eventually(t, "the first node has forgotten it", func() bool {
			containers, bytes := routers[0].fwd.Testing().ResumeState()
			return containers == 0 && bytes == 0
		})
	})
}

// A node that was met in the network and is gone, perhaps for good, keeps nobody from remembering: clients that have come since are not told of it. When it is
// back it can't tell who has been there.
func TestANodeThatIsGoneLeavesPublishersTheirPast(t *testing.T) {
	s := newCapturing()
	routers, cuts := network(t, 2, line(2), func(c *Config) {
		if c.Node == "a" {
			c.Store = s
		}
	})
	r := routers[0]
	eventually(t, "a has a route to b", func() bool { return topology(r).Reaches("b") })
	lost := func() store.Receipt {
		x := comes(t, r, amqp.ReceiverFirst)
		l, _ := x.attached()
		x.send(l, "1", false, "1")
		receipt := waitFor(t, s.receipts, "the message")
		x.socket.Close()
		gone(t, r)
		return receipt
	}
	knows := func(want string) {
		t.Helper()
		x := comes(t, r, amqp.ReceiverFirst, unsettled("1")...)
		if _, known := x.attached(); known != want {
			t.Errorf("the node knows %q, want %q", known, want)
		}
		x.socket.Close()
		gone(t, r)
	}
	before := comes(t, r, amqp.ReceiverFirst)
	l, _ := before.attached()
	before.send(l, "1", false, "1")
	receipt := waitFor(t, s.receipts, "the message")
	cuts.set(routers[1], r, true)
	eventually(t, "one is gone, and was silent before", func() bool {
		b := peerOf(r, "b")
		return !b.Heard && b.Out == nil && !topology(r).Reaches("b")
	})
	before.socket.Close()
	gone(t, r)
	receipt.Done(store.Result{Kind: store.Committed})
	knows("") // that one was told of the other node

	receipt = lost()
	receipt.Done(store.Result{Kind: store.Committed})
	knows("1 amqp.Accepted;")

	receipt = lost()
	cuts.set(routers[1], r, false)
	eventually(t, "it is heard again", func() bool {
		return peerOf(r, "b").Heard
	})
	receipt.Done(store.Result{Kind: store.Committed})
	knows("")
}
