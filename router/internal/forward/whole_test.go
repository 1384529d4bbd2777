package forward_test

import (
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// withReadAhead sets the default sizes for large messages. No copy times out, so a publisher that waits for one fails
// the test.
func withReadAhead(c *router.Config) {
	c.StreamReadAhead = 16 << 20
	c.SubscriberWindow = router.Window{Copies: 1000, Bytes: 16 << 20, Timeout: 10 * Timeout}
}

// sixMiB returns a body that exceeds delivery.StreamBuffer. Nine of them fit into a subscriber's buffer.
func sixMiB(letter string) string { return strings.Repeat(letter, 6<<20) }

// sendSixMiB publishes one message for each letter, and waits until it is accepted.
func sendSixMiB(t *testing.T, s *goamqp.Sender, letters ...string) {
	t.Helper()
	for _, letter := range letters {
		if state := Send(t, s, sixMiB(letter)); !Is[*goamqp.StateAccepted](state) {
			t.Fatalf("message %s: got %T, want accepted", letter, state)
		}
	}
}

// receiveSixMiB gives credit for one message at a time, and expects one for each letter.
func receiveSixMiB(t *testing.T, rcv *goamqp.Receiver, letters ...string) {
	t.Helper()
	for _, letter := range letters {
		if err := rcv.IssueCredit(1); err != nil {
			t.Fatal(err)
		}
		if got := Text(Receive(t, rcv)); got != sixMiB(letter) {
			t.Fatalf("received %d bytes of %.1q, want message %s", len(got), got, letter)
		}
	}
}

// A subscriber without credit buffers the large messages that fit into its window, and loses the others.
func TestG09IdleSubscriberDoesNotBlockLargeMessages(t *testing.T) {
	routers := Start(t, withReadAhead, withReadAhead)
	for address, at := range map[string]*Router{"local": routers[0], "remote": routers[1]} {
		t.Run(address, func(t *testing.T) {
			idle := Receiver(t, at, address, -1)
			Reaches(t, routers[0], address, 1)
			sendSixMiB(t, Sender(t, routers[0], address, nil), strings.Split("abcdefghijk", "")...)
			if n := Metric(t, at, "dropped_total", "window"); n != 2 {
				t.Errorf("%v copies were dropped, want 2", n)
			}
			receiveSixMiB(t, idle, strings.Split("abcdefghi", "")...)
		})
	}
	AwaitIdle(t, routers...)
}

func TestG09BufferedLargeMessagesAreChargedToTheIdleSubscriber(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) {
			withReadAhead(c)
			c.Guard = GuardWithUsers(t, "alice", "mallory")
			c.PlainWithoutTLS = true
		})[0]
		if _, err := LoggedInSession(t, r, "mallory").NewReceiver(Background(t), "films", &goamqp.ReceiverOptions{Credit: -1}); err != nil {
			t.Fatal(err)
		}
		Reaches(t, r, "films", 1)
		sendSixMiB(t, SenderIn(t, LoggedInSession(t, r, "alice"), "films"), "a", "b")
		Eventually(t, "mallory pays for two messages, and alice for none", func() bool {
			return r.Forwarder.Budget.For("mallory").Held() >= 12<<20 && r.Forwarder.Budget.For("alice").Held() < 1<<20
		})
	})
}

// A subscriber with credit stops reading in the middle of a message. It keeps that message, and buffers nine more.
func TestG09SubscriberThatStopsReadingDoesNotBlockLargeMessages(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) {
			withReadAhead(c)
			c.Testing.ActiveTicks = 1
		})[0]
		DialRaw(t, r, amqp.RoleReceiver, "films", 3) // a session window of three frames
		Reaches(t, r, "films", 1)
		sendSixMiB(t, Sender(t, r, "films", nil), strings.Split("abcdefghijkl", "")...)
		if n := Metric(t, r, "dropped_total", "window"); n < 1 {
			t.Errorf("%v copies were dropped, want those that exceed the buffer", n)
		}
	})
}

// A message that is forwarded while it arrives does not wait for a subscriber that has taken nothing for a whole
// timeout.
func TestG09LongIdleSubscriberDoesNotDelayAnUnfinishedMessage(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const timeout = time.Second
		r := Start(t, func(c *router.Config) {
			c.SubscriberWindow = router.Window{Copies: 1000, Bytes: 16 << 20, Timeout: timeout}
		})[0]
		Receiver(t, r, "films", -1)
		Reaches(t, r, "films", 1)
		Send(t, Sender(t, r, "films", nil), "small")
		queue := r.Forwarder.Table.Find("films").Targets().Subscribers[0]
		Eventually(t, "the small message has waited for the timeout", func() bool { return time.Since(queue.Status().StalledSince) > timeout })

		pub := DialRaw(t, r, amqp.RoleSender, "films", 1<<20)
		pub.AwaitCredit()
		pub.SendAllBut(Large(2<<20), 100_000)
		Eventually(t, "the copy is dropped or buffered", func() bool { return queue.Status().Dropped == 1 || queue.Status().Waiting == 2 })
		if status := queue.Status(); status.Waiting != 1 {
			t.Errorf("%d copies wait, want only the small one", status.Waiting)
		}
		pub.Write(&amqp.Transfer{Aborted: true})
	})
}

// An active subscriber paces the publisher, so it loses nothing of a burst that exceeds its buffer.
func TestActiveSubscriberGetsEveryLargeMessageBesideAnIdleOne(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) {
			withReadAhead(c)
			NeverIdle(c)
		})[0]
		Receiver(t, r, "films", -1) // it has never taken a message, so it is idle
		active := Receiver(t, r, "films", -1)
		Reaches(t, r, "films", 2)
		s := Sender(t, r, "films", nil)
		sendSixMiB(t, s, "a")
		receiveSixMiB(t, active, "a")

		// The third message exceeds the publisher's paced bytes, so it is answered only when the subscriber makes progress.
		sendSixMiB(t, s, "b", "c")
		receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte(sixMiB("d"))), nil)
		if err != nil {
			t.Fatal(err)
		}
		waiting := r.Forwarder.Table.Find("films").Targets().Subscribers[1]
		Eventually(t, "three messages wait", func() bool { return waiting.Status().Waiting == 3 })
		if !anyPublisher(r).Link.Session().Backpressured() {
			t.Error("the publisher does not wait for the active subscriber")
		}
		receiveSixMiB(t, active, "b", "c", "d")
		WantAllAccepted(t, []goamqp.SendReceipt{receipt})
	})
}

// Large and small messages take different links between routers, and also to and from an edge.
func TestG03LargeAndSmallMessagesStayInOrder(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		n := startSmall(t, noPolicy, func(c *router.Config) {
			withReadAhead(c)
			NeverIdle(c)
		})
		for _, p := range []string{"ab", "ef"} {
			rcv := n.subscribe(t, p[1], p, 100)
			s := Sender(t, n[p[0]], p, nil)
			sizes := []int{1, 3 << 20, 2, 3, 5 << 20, 3<<20 + 1, 4, 1 << 19, 3<<20 + 2, 5}
			for _, size := range sizes {
				if err := SendAsync(s, strings.Repeat("x", size), false); err != nil {
					t.Fatal(err)
				}
			}
			for i, size := range sizes {
				if got := len(Receive(t, rcv).GetData()); got != size {
					t.Fatalf("from %c to %c, message %d has %d bytes, want %d", p[0], p[1], i, got, size)
				}
			}
		}
	})
}

func TestTemporaryQueueKeepsAndRedeliversALargeMessage(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, withReadAhead, withReadAhead)
		ses := Session(t, routers[0])
		creator, err := ses.NewSender(Background(t), "", &goamqp.SenderOptions{DynamicAddress: true})
		if err != nil {
			t.Fatal(err)
		}
		sendSixMiB(t, Sender(t, routers[1], creator.Address(), nil), "a")
		rcv := mustReceiver(t, ses, creator.Address(), nil)
		if err := rcv.ModifyMessage(Background(t), Receive(t, rcv), &goamqp.ModifyMessageOptions{DeliveryFailed: true}); err != nil {
			t.Fatal(err)
		}
		if m := Receive(t, rcv); Text(m) != sixMiB("a") || m.Header.DeliveryCount != 1 {
			t.Errorf("the second delivery has %d bytes and the header %+v", len(Text(m)), m.Header)
		}
	})
}

// An edge sends a large message on a link of its own, so it must first have the results of the earlier ones.
func TestG03LargeMessageWaitsAtAnEdgeForEarlierOnes(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, publishes := ReadingStore()
		e := StartEdge(t, "e", nil, Start(t, WithStore(st))[0])
		s := Sender(t, e, "a", nil)
		if err := SendAsync(s, "small", false); err != nil {
			t.Fatal(err)
		}
		small := WaitFor(t, publishes, "the small message")
		if err := SendAsync(s, strings.Repeat("x", 2<<20), false); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the large message waits or is stored", func() bool { return anyPublisher(e).Waiting == 1 || len(publishes) > 0 })
		if len(publishes) > 0 {
			t.Error("the large message did not wait")
		}
		small.Receipt.Done(store.Result{Kind: store.Committed})
		WaitFor(t, publishes, "the large message").Receipt.Done(store.Result{Kind: store.Committed})
	})
}
