package forward_test

import (
	"fmt"
	"net"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// pausingConn stops writing after a number of bytes, until resume is closed.
type pausingConn struct {
	net.Conn
	left   int
	paused chan struct{}
	resume chan struct{}
}

func (c *pausingConn) Write(b []byte) (int, error) {
	if c.left >= 0 && c.left < len(b) {
		close(c.paused)
		<-c.resume
	}
	c.left -= len(b)
	return c.Conn.Write(b)
}

// sendSlowly publishes body to address as mallory, and returns after three quarters of it. finish sends the rest, and
// waits for the outcome.
func sendSlowly(t *testing.T, r *Router, address, body string) (finish func()) {
	t.Helper()
	sent := make(chan error, 1)
	resume := sendPart(t, r, address, body, len(body)*3/4, sent)
	return func() {
		t.Helper()
		resume()
		if err := <-sent; err != nil {
			t.Fatal(err)
		}
	}
}

// sendPart publishes body to address as mallory, and pauses after about size bytes. The outcome goes to sent.
func sendPart(t *testing.T, r *Router, address, body string, size int, sent chan<- error) (resume func()) {
	t.Helper()
	socket, err := DialPort(t, r.Config.Clients)
	if err != nil {
		t.Fatal(err)
	}
	slow := &pausingConn{Conn: socket, left: size, paused: make(chan struct{}), resume: make(chan struct{})}
	conn, err := goamqp.NewConn(Background(t), slow, &goamqp.ConnOptions{SASLType: goamqp.SASLTypePlain("mallory", Password)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { socket.Close() })
	session, err := conn.NewSession(Background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	publisher := SenderIn(t, session, address)
	go func() { sent <- publisher.Send(Background(t), goamqp.NewMessage([]byte(body)), nil) }()
	<-slow.paused
	return func() { close(slow.resume) }
}

// Mallory publishes a large message slowly. The subscriber is at another router, and alice publishes at either.
func TestG15SlowPublisherHoldsUpNoOtherUser(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const readAhead = 4 << 20
		guard := GuardWithUsers(t, "alice", "mallory")
		secure := func(c *router.Config) {
			NeverIdle(c)
			c.SubscriberWindow = router.Window{Copies: 1000, Bytes: 16 << 20, Timeout: 10 * Timeout}
			c.StreamReadAhead = readAhead
			c.Guard = guard
			c.PlainWithoutTLS = true
		}
		routers := Start(t, secure, secure)
		near, far := routers[0], routers[1]
		subscribe := func(address string) *goamqp.Receiver {
			subscriber, err := LoggedInSession(t, far, "alice").NewReceiver(Background(t), address, &goamqp.ReceiverOptions{Credit: 10})
			if err != nil {
				t.Fatal(err)
			}
			Reaches(t, near, address, 1)
			return subscriber
		}
		awaitStream := func(address string) {
			Eventually(t, "the message is on its way to the subscriber", func() bool {
				return far.Forwarder.Table.Find(address).Targets().Subscribers[0].Link.Outstanding() > 0
			})
		}

		// A message that fits into the read-ahead is forwarded when it is complete.
		subscriber := subscribe("photos")
		photo := strings.Repeat("x", readAhead-1000)
		finish := sendSlowly(t, near, "photos", photo)
		Send(t, SenderIn(t, LoggedInSession(t, near, "alice"), "photos"), "small")
		wantFrom(t, subscriber, "", "small")
		finish()
		wantFrom(t, subscriber, "", photo)

		// A larger one gives way to another user, but not to its own.
		film := strings.Repeat("x", 2*readAhead)
		ownSubscriber := subscribe("own-films")
		finishOwn := sendSlowly(t, near, "own-films", film)
		awaitStream("own-films")
		Send(t, SenderIn(t, LoggedInSession(t, near, "mallory"), "own-films"), "small")

		subscriber = subscribe("films")
		finish = sendSlowly(t, near, "films", film)
		awaitStream("films")
		Send(t, SenderIn(t, LoggedInSession(t, near, "alice"), "films"), "small")
		wantFrom(t, subscriber, "", "small")
		finish()
		if dropped := far.Forwarder.Table.Find("films").Targets().Subscribers[0].Status().Dropped; dropped != 1 {
			t.Errorf("%d copies are counted as dropped, want 1", dropped)
		}

		finishOwn()
		wantFrom(t, ownSubscriber, "", film)
		wantFrom(t, ownSubscriber, "", "small")
	})
}

// A complete large message of mallory's waits on the link behind her slow one. Only the slow one is aborted.
func TestG15SlowStreamIsAbortedInFrontOfACompleteOne(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const readAhead = 4 << 20
		r := Start(t, func(c *router.Config) {
			NeverIdle(c)
			c.SubscriberWindow = router.Window{Copies: 1000, Bytes: 16 << 20, Timeout: 10 * Timeout}
			c.StreamReadAhead = readAhead
			c.Guard = GuardWithUsers(t, "alice", "mallory")
			c.PlainWithoutTLS = true
		})[0]
		subscriber, err := LoggedInSession(t, r, "alice").NewReceiver(Background(t), "films", &goamqp.ReceiverOptions{Credit: 10})
		if err != nil {
			t.Fatal(err)
		}
		Reaches(t, r, "films", 1)
		queue := r.Forwarder.Table.Find("films").Targets().Subscribers[0]
		finish := sendSlowly(t, r, "films", strings.Repeat("x", 2*readAhead))
		Eventually(t, "the slow message is on its way", func() bool { return queue.Link.Outstanding() > 0 })
		photo := strings.Repeat("x", readAhead/2)
		Send(t, SenderIn(t, LoggedInSession(t, r, "mallory"), "films"), photo)
		Send(t, SenderIn(t, LoggedInSession(t, r, "alice"), "films"), "small")

		wantFrom(t, subscriber, "", photo)
		wantFrom(t, subscriber, "", "small")
		finish()
	})
}

// Mallory's unfinished messages fill the interior router's memory, which stops the edge's connection until they are refused.
func TestG15UnfinishedMessagesDoNotStopAnEdge(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const messages = 8
		interior := StartWithMemory(t, 24<<20, nil)
		edge := BuildEdgeWith(t, "e", nil, func(c *router.Config) {
			c.Guard = GuardWithUsers(t, "alice", "mallory")
			c.PlainWithoutTLS = true
			c.StreamReadAhead = delivery.MaxInline
		}, interior)
		RunEdge(t, edge)

		// All messages must wait for a subscriber before the memory fills. Later ones would be dropped, and take no memory.
		film := strings.Repeat("x", 12<<20)
		results := make(chan error, messages)
		var resumes []func()
		for i := range messages {
			address := fmt.Sprint("films", i)
			if _, err := LoggedInSession(t, interior, "mallory").NewReceiver(Background(t), address, &goamqp.ReceiverOptions{Credit: -1}); err != nil {
				t.Fatal(err)
			}
			resumes = append(resumes, sendPart(t, edge, address, film, delivery.MaxInline*3/2, results))
			Eventually(t, address+" waits for its subscriber", func() bool {
				return interior.Forwarder.Table.Find(address).Targets().Subscribers[0].Status().Waiting == 1
			})
		}
		for _, resume := range resumes {
			resume()
		}
		if err := <-results; err == nil || !strings.Contains(err.Error(), "so many unfinished large messages") {
			t.Fatalf("mallory's first result is %v, want a refusal", err)
		}
		Send(t, SenderIn(t, LoggedInSession(t, edge, "alice"), "news"), "passes")
	})
}
