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

// resumingPublisher is one connection of a publisher that always uses the same container-id and link name.
type resumingPublisher struct {
	endpoint.BaseHandler
	t        *testing.T
	attach   amqp.Attach
	response *amqp.Attach // set before the send on link
	socket   *mutedConn
	link     chan *endpoint.Sender
	credit   chan struct{}
	outcomes chan endpoint.Outcome
}

// mutedConn is a connection that receives nothing once it is muted.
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

// connectPublisher connects and attaches with the given unsettled map. Without one, the link starts afresh.
func connectPublisher(t *testing.T, r *Router, mode amqp.ReceiverSettleMode, unsettled ...amqp.UnsettledDelivery) *resumingPublisher {
	t.Helper()
	nc, err := net.Dial("tcp", r.cfg.Clients.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	x := &resumingPublisher{
		t: t, socket: &mutedConn{Conn: nc, closed: make(chan struct{})}, link: make(chan *endpoint.Sender, 1),
		credit: make(chan struct{}, 1), outcomes: make(chan endpoint.Outcome, 100),
		attach: amqp.Attach{Name: "road", SndSettleMode: amqp.SenderMixed, RcvSettleMode: mode, Source: &amqp.Source{},
			Target: &amqp.Target{Address: "a"}, Unsettled: unsettled},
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

func (x *resumingPublisher) Opened(c *endpoint.Conn, _ *amqp.Open) {
	if s, err := c.Begin(); err == nil {
		_, _ = s.NewSender(x.attach, nil)
	}
}

func (x *resumingPublisher) Attached(l endpoint.Link) {
	x.response = l.Remote()
	x.link <- l.(*endpoint.Sender)
}

func (x *resumingPublisher) Credit(*endpoint.Sender) {
	select {
	case x.credit <- struct{}{}:
	default:
	}
}

func (x *resumingPublisher) Outcome(_ *endpoint.Sender, o *endpoint.Outcome) { x.outcomes <- *o }

// attached waits for the link and its credit, and returns the router's unsettled map as a string.
func (x *resumingPublisher) attached() (*endpoint.Sender, string) {
	x.t.Helper()
	l := waitFor(x.t, x.link, "the link")
	waitFor(x.t, x.credit, "credit")
	known := ""
	for _, u := range x.response.Unsettled {
		known += fmt.Sprintf("%s %T;", u.Tag, u.State)
	}
	return l, known
}

func waitFor[T any](t *testing.T, c <-chan T, what string) (v T) {
	t.Helper()
	select {
	case v = <-c:
	case <-time.After(testTimeout):
		t.Fatalf("timed out waiting for %s", what)
	}
	return v
}

func (x *resumingPublisher) send(l *endpoint.Sender, tag string, resume bool, body string) {
	x.t.Helper()
	if _, err := l.Send(&endpoint.Outgoing{Tag: []byte(tag), Resume: resume,
		Tail: amqp.AppendBinary([]byte{0, 0x53, 0x75}, []byte(body)), Cookie: tag}, nil); err != nil {
		x.t.Fatal(err)
	}
}

// sendWithCredit sends a message as soon as the link has credit.
func (x *resumingPublisher) sendWithCredit(l *endpoint.Sender, body string) endpoint.SendRef {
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
func (x *resumingPublisher) wantOutcome(tag string, state amqp.DeliveryState) {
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

// manualStore passes the receipt of each publish to the test.
type manualStore struct {
	*fakeStore
	receipts chan store.Receipt
}

func newManualStore() *manualStore {
	s := &manualStore{&fakeStore{admission: store.Admission{Kind: store.Durable}}, make(chan store.Receipt, 100)}
	s.onPublish = func(p store.Publish) { s.receipts <- p.Receipt }
	return s
}

func (s *manualStore) wantPublished(t *testing.T, n int) {
	t.Helper()
	if got := s.len(); got != n {
		t.Errorf("%d messages were published, want %d", got, n)
	}
}

// awaitPublisherGone waits until the router has no publisher.
func awaitPublisherGone(t *testing.T, r *Router) {
	t.Helper()
	eventually(t, "the publisher is gone", func() bool { return anyPublisher(r).Link == nil })
}

// acceptedCount returns the number of publishes that the router has accepted.
func acceptedCount(t *testing.T, r *Router) float64 {
	return counter(t, r.fwd.Testing().Counters().Accepted)
}

// A message whose outcome the publisher did not receive is not routed again when the link resumes (2.6.13).
func TestG04PublisherResumes(t *testing.T) {
	for _, mode := range []amqp.ReceiverSettleMode{amqp.ReceiverFirst, amqp.ReceiverSecond} {
		t.Run(fmt.Sprint("outcome lost, mode ", mode), func(t *testing.T) {
			s := newManualStore()
			r := start(t, func(c *Config) { c.Store = s })[0]
			x := connectPublisher(t, r, mode)
			l, _ := x.attached()
			x.socket.muted.Store(true)
			for _, tag := range []string{"1", "2"} {
				x.send(l, tag, false, tag)
				waitFor(t, s.receipts, "the message").Done(store.Result{Kind: store.Committed})
			}
			eventually(t, "both messages are accepted", func() bool { return acceptedCount(t, r) == 2 })
			x.socket.Close()
			awaitPublisherGone(t, r)

			x = connectPublisher(t, r, mode, unsettled("1", "2", "3")...)
			l, known := x.attached()
			if mode == amqp.ReceiverFirst {
				// The router has settled them. A client that received that may have reused the tags for messages that
				// never arrived.
				if known != "" {
					t.Errorf("got unsettled map %q for settled deliveries", known)
				}
				return
			}
			if want := "1 amqp.Accepted;2 amqp.Accepted;"; known != want {
				t.Errorf("got unsettled map %q, want %q", known, want)
			}
			x.send(l, "1", true, "")
			x.wantOutcome("1", amqp.Accepted{})
			s.wantPublished(t, 2)
			x.send(l, "3", false, "three")
			waitFor(t, s.receipts, "the message").Done(store.Result{Kind: store.Committed})
			x.wantOutcome("3", amqp.Accepted{})
		})
	}
	t.Run("in flight", func(t *testing.T) {
		s := newManualStore()
		r := start(t, func(c *Config) { c.Store = s })[0]
		x := connectPublisher(t, r, amqp.ReceiverFirst)
		l, _ := x.attached()
		var receipts []store.Receipt
		for _, tag := range []string{"1", "2", "3", "4"} {
			x.send(l, tag, false, tag)
			receipts = append(receipts, waitFor(t, s.receipts, "the message"))
		}
		receipts[0].Done(store.Result{Kind: store.Committed})
		x.wantOutcome("1", amqp.Accepted{})
		x.socket.Close()
		awaitPublisherGone(t, r)
		receipts[1].Done(store.Result{Kind: store.Rejected, Err: amqp.Errorf("test:full", "full")})
		x = connectPublisher(t, r, amqp.ReceiverFirst, unsettled("2", "3", "4")...)
		l, known := x.attached()
		want := "2 amqp.Rejected;3 <nil>;4 <nil>;"
		if known != want {
			t.Errorf("got unsettled map %q, want %q", known, want)
		}
		x.send(l, "3", true, "")
		receipts[2].Done(store.Result{Kind: store.Committed})
		x.wantOutcome("3", amqp.Accepted{})
		receipts[3].Done(store.Result{Kind: store.Committed})
		x.send(l, "4", true, "")
		x.wantOutcome("4", amqp.Accepted{})
		x.send(l, "2", true, "")
		x.wantOutcome("2", amqp.Rejected{})
		s.wantPublished(t, 4)
		x.socket.Close()
		awaitPublisherGone(t, r)
		eventually(t, "only the resume state uses memory", func() bool {
			_, bytes := r.fwd.Testing().ResumeState()
			return r.fwd.Budget.Used() == bytes
		})
		r.fwd.Testing().ExpireResumeState(time.Now().Add(forward.TestingResumeTTL))
		if n := r.fwd.Budget.Used(); n != 0 {
			t.Errorf("%d bytes are leaked", n)
		}
	})
	t.Run("lost twice", func(t *testing.T) {
		s := newManualStore()
		r := start(t, func(c *Config) { c.Store = s })[0]
		x := connectPublisher(t, r, amqp.ReceiverFirst)
		l, _ := x.attached()
		var receipts []store.Receipt
		for _, tag := range []string{"1", "2"} {
			x.send(l, tag, false, tag)
			receipts = append(receipts, waitFor(t, s.receipts, "the message"))
		}
		x.socket.Close()
		awaitPublisherGone(t, r)
		x = connectPublisher(t, r, amqp.ReceiverFirst, unsettled("1", "2")...)
		l, _ = x.attached()
		x.send(l, "1", true, "") // and 2 is not resumed yet
		eventually(t, "the delivery is resumed", func() bool {
			return anyPublisher(r).Resumed == 1
		})
		x.socket.Close()
		awaitPublisherGone(t, r)
		for _, receipt := range receipts {
			receipt.Done(store.Result{Kind: store.Committed})
		}
		x = connectPublisher(t, r, amqp.ReceiverFirst, unsettled("1", "2")...)
		if _, known := x.attached(); known != "1 amqp.Accepted;2 amqp.Accepted;" {
			t.Errorf("got unsettled map %q", known)
		}
		s.wantPublished(t, 2)
	})
	t.Run("unknown", func(t *testing.T) {
		s := newManualStore()
		r := start(t, func(c *Config) { c.Store = s })[0]
		x := connectPublisher(t, r, amqp.ReceiverFirst)
		l, _ := x.attached()
		x.send(l, "1", false, "1")
		receipt := waitFor(t, s.receipts, "the message")
		x.socket.Close()
		awaitPublisherGone(t, r)
		x = connectPublisher(t, r, amqp.ReceiverFirst, unsettled("1")...)
		l, _ = x.attached()
		x.send(l, "1", true, "")
		receipt.Done(store.Result{Kind: store.Unknown})
		if o := waitFor(t, x.outcomes, "the end of the link"); !o.Lost {
			t.Errorf("got %+v", o)
		}
	})
}

// Withheld messages are dropped with their link, and the client sends them again.
func TestResumeAfterBlockedPublishes(t *testing.T) {
	s := newManualStore()
	s.admission.Kind = store.Wait
	r := start(t, func(c *Config) { c.Store = s })[0]
	old := connectPublisher(t, r, amqp.ReceiverFirst)
	l, _ := old.attached()
	old.send(l, "1", false, "1")
	eventually(t, "the message is withheld", func() bool { return anyPublisher(r).Blocked == 1 })
	old.socket.Close()
	eventually(t, "the message is released", func() bool {
		return r.fwd.Testing().HasSavedOutcome(wire.DigestOf("", "traveller"), wire.DigestOf("road"), "1")
	})
	x := connectPublisher(t, r, amqp.ReceiverFirst, unsettled("1")...)
	l, known := x.attached()
	if known != "" {
		t.Fatalf("got unsettled map %q", known)
	}
	x.send(l, "1", false, "1")
	s.admit(store.Admission{Kind: store.Durable})
	waitFor(t, s.receipts, "the message").Done(store.Result{Kind: store.Committed})
	x.wantOutcome("1", amqp.Accepted{})
	s.wantPublished(t, 1)
}

// Resume state is discarded as soon as the client may have reused its delivery tags.
func TestG01StaleResumeStateIsNotUsed(t *testing.T) {
	lost := func(t *testing.T, s *manualStore, r *Router) {
		t.Helper()
		x := connectPublisher(t, r, amqp.ReceiverFirst)
		l, _ := x.attached()
		x.send(l, "1", false, "1")
		receipt := waitFor(t, s.receipts, "the message")
		x.socket.Close()
		awaitPublisherGone(t, r)
		receipt.Done(store.Result{Kind: store.Committed})
	}
	wantNoState := func(t *testing.T, r *Router) {
		t.Helper()
		x := connectPublisher(t, r, amqp.ReceiverFirst, unsettled("1")...)
		if _, known := x.attached(); known != "" {
			t.Errorf("got unsettled map %q", known)
		}
		x.socket.Close()
		awaitPublisherGone(t, r)
	}
	t.Run("fresh attach", func(t *testing.T) {
		s := newManualStore()
		r := start(t, func(c *Config) { c.Store = s })[0]
		lost(t, s, r)
		x := connectPublisher(t, r, amqp.ReceiverFirst)
		x.attached()
		x.socket.Close()
		awaitPublisherGone(t, r)
		wantNoState(t, r)
	})
	for name, node := range map[string]int{"shared at one node": 0, "shared between nodes": 1} {
		t.Run(name, func(t *testing.T) {
			s := newManualStore()
			routers := start(t, func(c *Config) { c.Store = s }, plain)
			r, container := routers[0], wire.DigestOf("", "traveller")
			eventually(t, "the other node has reported its containers", func() bool { return !r.peers.MayHaveContainer(container) })
			x := connectPublisher(t, r, amqp.ReceiverFirst)
			l, _ := x.attached()
			x.send(l, "1", false, "1")
			receipt := waitFor(t, s.receipts, "the message")
			duplicate := connectPublisher(t, routers[node], amqp.ReceiverFirst, unsettled("1")...)
			if _, known := duplicate.attached(); known != "" {
				t.Errorf("the second link gets the first link's state %q", known)
			}
			eventually(t, "the second link is known", func() bool { return node == 0 || r.peers.HasContainer(container) })
			duplicate.socket.Close()
			eventually(t, "the second link is gone", func() bool { return !r.peers.HasContainer(container) })
			x.socket.Close()
			awaitPublisherGone(t, r)
			receipt.Done(store.Result{Kind: store.Committed})
			wantNoState(t, r)
			lost(t, s, r) // either client may be the next to attach
			wantNoState(t, r)
		})
	}
	t.Run("closed", func(t *testing.T) {
		s := newManualStore()
		r := start(t, func(c *Config) { c.Store = s })[0]
		x := connectPublisher(t, r, amqp.ReceiverFirst)
		l, _ := x.attached()
		x.send(l, "1", false, "1")
		receipt := waitFor(t, s.receipts, "the message")
		l.Detach(true, nil)
		awaitPublisherGone(t, r)
		wantNoState(t, r)
		receipt.Done(store.Result{Kind: store.Committed})
	})
	t.Run("another node is silent", func(t *testing.T) {
		s := newManualStore()
		r := start(t, func(c *Config) { c.Store = s }, plain)[0]
		lost(t, s, r)
		r.peers.Testing().Silence("b")
		wantNoState(t, r) // the client may have connected to b
		lost(t, s, r)     // and may still do so
		wantNoState(t, r)
	})
	t.Run("attached while another node was silent", func(t *testing.T) {
		s := newManualStore()
		r := start(t, func(c *Config) { c.Store = s }, plain)[0]
		restore := r.peers.Testing().Silence("b")
		x := connectPublisher(t, r, amqp.ReceiverFirst)
		l, _ := x.attached()
		x.socket.muted.Store(true) // the router does not notice that the client moves to b and back
		x.send(l, "2", false, "2")
		receipt := waitFor(t, s.receipts, "the message")
		restore()
		x = connectPublisher(t, r, amqp.ReceiverFirst, unsettled("2")...)
		if _, known := x.attached(); known != "" {
			t.Errorf("got unsettled map %q", known)
		}
		receipt.Done(store.Result{Kind: store.Committed})
	})
	t.Run("at another node", func(t *testing.T) {
		s := newManualStore()
		routers := start(t, func(c *Config) { c.Store = s }, plain)
		lost(t, s, routers[0])
		x := connectPublisher(t, routers[1], amqp.ReceiverFirst, unsettled("1")...)
		if _, known := x.attached(); known != "" {
			t.Errorf("got unsettled map %q from the other node", known)
		}
		eventually(t, "the first node has discarded the state", func() bool {
			containers, bytes := routers[0].fwd.Testing().ResumeState()
			return containers == 0 && bytes == 0
		})
	})
}

// A peer that has left the network does not disable resumption for clients that connect afterwards, since it is not
// advertised to them. When the peer returns, the state is discarded, because the client may have used it meanwhile.
func TestResumeWhilePeerIsDown(t *testing.T) {
	s := newManualStore()
	routers, cuts := network(t, 2, line(2), func(c *Config) {
		if c.Node == "a" {
			c.Store = s
		}
	})
	r := routers[0]
	eventually(t, "a has a route to b", func() bool { return topology(r).Reaches("b") })
	lost := func() store.Receipt {
		x := connectPublisher(t, r, amqp.ReceiverFirst)
		l, _ := x.attached()
		x.send(l, "1", false, "1")
		receipt := waitFor(t, s.receipts, "the message")
		x.socket.Close()
		awaitPublisherGone(t, r)
		return receipt
	}
	wantState := func(want string) {
		t.Helper()
		x := connectPublisher(t, r, amqp.ReceiverFirst, unsettled("1")...)
		if _, known := x.attached(); known != want {
			t.Errorf("got unsettled map %q, want %q", known, want)
		}
		x.socket.Close()
		awaitPublisherGone(t, r)
	}
	before := connectPublisher(t, r, amqp.ReceiverFirst)
	l, _ := before.attached()
	before.send(l, "1", false, "1")
	receipt := waitFor(t, s.receipts, "the message")
	cuts.set(routers[1], r, true)
	eventually(t, "b is unreachable", func() bool {
		b := peerOf(r, "b")
		return !b.Heard && b.Out == nil && !topology(r).Reaches("b")
	})
	before.socket.Close()
	awaitPublisherGone(t, r)
	receipt.Done(store.Result{Kind: store.Committed})
	wantState("") // b was advertised to that client

	receipt = lost()
	receipt.Done(store.Result{Kind: store.Committed})
	wantState("1 amqp.Accepted;")

	receipt = lost()
	cuts.set(routers[1], r, false)
	eventually(t, "b has reconnected", func() bool {
		return peerOf(r, "b").Heard
	})
	receipt.Done(store.Result{Kind: store.Committed})
	wantState("")
}
