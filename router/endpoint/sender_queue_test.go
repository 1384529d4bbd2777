package endpoint

import (
	"errors"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// blockedSender sets up a sending link that has the given credit but no session window.
func (peer *testPeer) blockedSender(credit uint32) *Sender {
	peer.t.Helper()
	s := peer.sender()
	f := credits(0, 0, credit)
	f.IncomingWindow = 0
	peer.write(0, f)
	synctest.Wait()
	return s
}

// window sends a session-only flow that allows n transfers from next.
func (peer *testPeer) window(next, n uint32) {
	peer.t.Helper()
	peer.write(0, &amqp.Flow{NextIncomingID: some(next), IncomingWindow: n})
}

// fill sends until Send returns ErrNoCredit, and returns the number sent.
func fill(t *testing.T, s *Sender, payload []byte) (n int) {
	t.Helper()
	for {
		_, err := s.Send(&Outgoing{Tail: payload, Settled: true}, nil)
		if errors.Is(err, ErrNoCredit) {
			return n
		}
		if err != nil {
			t.Fatal(err)
		}
		n++
	}
}

// A peer that grants a million credits but no session window cannot make the engine queue that many messages.
func TestG07CreditWithoutWindowQueuesLittle(t *testing.T) {
	for _, c := range []struct {
		name      string
		size      int
		window    uint32
		least     int
		most      int
		mostBytes int64
	}{
		{"small", 10, 0, 1024, 1024, 1 << 20},
		{"of 4 KiB", 4 << 10, 0, 256, 256, 1 << 20},
		{"of 100 KiB", 100 << 10, 0, 10, 11, 1<<20 + 100<<10},
		{"larger than the queue", 3 << 20, 0, 1, 1, 3 << 20},
	} {
		t.Run(c.name, func(t *testing.T) {
			b := NewBudget(1 << 40)
			h := &recorder{}
			runScript(t, Config{Budget: b}, false, h, func(peer *testPeer) {
				s := peer.blockedSender(1_000_000)
				h.wantCalls("credit 1024 drain false")
				payload := make([]byte, c.size)
				if n := fill(t, s, payload); n < c.least || n > c.most {
					t.Errorf("Send accepted %d deliveries", n)
				}
				if _, bytes := s.Queued(); bytes > c.mostBytes {
					t.Errorf("%d bytes are queued", bytes)
				}
				if n := s.Credit(); n != 0 {
					t.Errorf("got credit %d", n)
				}
				peer.wantIdle()
				h.wantCalls()
			})
			if b.Used() != 0 {
				t.Errorf("%d bytes left", b.Used())
			}
		})
	}
}

// The same holds for a peer that has a huge window but does not read.
func TestG07WindowWithoutReadingQueuesLittle(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{IdleTimeout: -1}, false, h, func(peer *testPeer) {
		s := peer.sender()
		f := credits(0, 0, 1<<32-1)
		f.IncomingWindow = 1<<32 - 1
		peer.write(0, f)
		h.clearCalls()
		peer.pauseReading()
		fill(t, s, make([]byte, 10))
		synctest.Wait()
		fill(t, s, make([]byte, 10))
		if n, _ := s.Queued(); n > 5*1024 {
			t.Errorf("%d are queued", n)
		}
	})
}

// An application that hit the queue limit gets one Credit call when there is capacity again.
func TestBlockedSenderIsNotifiedOnceWhenTheQueueHasRoom(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{SendQueue: 100}, false, h, func(peer *testPeer) {
		s := peer.blockedSender(1000)
		h.wantCalls("credit 100 drain false")
		fill(t, s, []byte("x"))
		peer.window(0, 40)
		peer.skip()
		h.wantCalls()
		peer.window(40, 20)
		peer.skip()
		h.wantCalls("credit 60 drain false")
		if n := fill(t, s, []byte("x")); n != 60 {
			t.Errorf("Send accepted %d deliveries, want 60", n)
		}
		// With a large window, there is one call once the queue is half empty.
		peer.window(60, 1000)
		peer.skip()
		synctest.Wait()
		if n := len(h.calls); n != 1 {
			t.Errorf("%q", h.calls)
		}
	})
}

// An application that sends only what Credit reported, as a store does, eventually uses all link credit without further
// flows.
func TestQueueCapacityIsReportedWithoutAFailedSend(t *testing.T) {
	for _, burst := range []int{1, 7, 1000} {
		h := &recorder{}
		var mu sync.Mutex // the count must not change between a Send and its accounting
		allowed, sent, calls := 0, 0, 0
		h.onCredit = func(s *Sender) {
			mu.Lock()
			defer mu.Unlock()
			allowed, calls = int(s.Credit()), calls+1
		}
		runScript(t, Config{SendQueue: 64}, false, h, func(peer *testPeer) {
			s := peer.sender()
			f := credits(0, 0, 5000)
			f.IncomingWindow = 1 << 20
			peer.write(0, f)
			synctest.Wait()
			if burst == 7 {
				s.Credit() // a second caller must not suppress the notification
			}
			for sent < 5000 {
				if allowed == 0 {
					t.Fatalf("no credit after %d", sent)
				}
				mu.Lock()
				for range min(allowed, burst) {
					if burst == 7 {
						s.Credit()
					}
					if _, err := s.Send(&Outgoing{Tail: []byte("x"), Settled: true}, nil); err != nil {
						t.Fatalf("%v after %d", err, sent)
					}
					sent++
					allowed--
				}
				mu.Unlock()
				synctest.Wait()
			}
			peer.skip()
			if calls > 200 {
				t.Errorf("Handler.Credit was called %d times", calls)
			}
		})
	}
}

// 2.6.7: a full send queue does not complete a drain while the application has more to send.
func TestDrainWaitsForQueueCapacity(t *testing.T) {
	h := &recorder{}
	left := 250
	h.onCredit = func(s *Sender) {
		for left > 0 {
			if _, err := s.Send(&Outgoing{Tail: []byte("x"), Settled: true}, nil); err != nil {
				break
			}
			left--
		}
		if s.Draining() {
			s.Drained(nil)
		}
	}
	runScript(t, Config{SendQueue: 100}, false, h, func(peer *testPeer) {
		peer.sender()
		f := credits(0, 0, 1000)
		f.IncomingWindow, f.Drain = 0, true
		peer.write(0, f)
		peer.wantIdle()
		peer.window(0, 1000)
		for i := range uint32(250) {
			peer.wantTransfer(i, "x")
		}
		if f := next[*amqp.Flow](peer); f.DeliveryCount != some(1000) || f.LinkCredit != some(0) || !f.Drain {
			t.Errorf("got %s", show(f))
		}
		peer.wantIdle()
	})
}

// A reader that is paused for memory still dispatches the Credit event.
func TestQueueCapacityIsReportedWhileTheReaderIsPaused(t *testing.T) {
	b, free := exhausted()
	defer free()
	h := &recorder{credit: 10}
	runScript(t, Config{SendQueue: 10, Budget: b}, false, h, func(peer *testPeer) {
		s := peer.blockedSender(1000)
		peer.attachAs(amqp.RoleSender, 1, "in")
		next[*amqp.Flow](peer)
		fill(t, s, []byte("x"))
		h.clearCalls()
		tr := transfer(0)
		tr.Handle = 1
		peer.writeBytes(append(frameBytes(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 10}, nil),
			frameBytes(0, tr, []byte("y"))...))
		time.Sleep(time.Millisecond)
		peer.skip()
		synctest.Wait()
		if len(h.calls) == 0 || !strings.HasPrefix(h.calls[0], "credit ") {
			t.Errorf("got handler calls %q", h.calls)
		}
	})
}

func TestAbortFreesQueueCapacity(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{SendQueue: 2}, false, h, func(peer *testPeer) {
		s := peer.blockedSender(10)
		h.wantCalls("credit 2 drain false")
		first := peer.send(s, "a", false)
		peer.send(s, "b", false)
		if _, err := s.Send(&Outgoing{}, nil); err != ErrNoCredit {
			t.Errorf("got %v", err)
		}
		s.Abort(first)
		h.wantCalls("outcome a <nil> final true lost true sent false", "credit 1 drain false")
	})
}

func TestG07ExhaustedBudgetShortensTheQueue(t *testing.T) {
	budget := NewBudget(1 << 20)
	runScript(t, Config{Budget: budget}, false, &recorder{}, func(peer *testPeer) {
		s := peer.blockedSender(1000)
		budget.Charge(budget.Limit())
		defer budget.Release(budget.Limit())
		if n := fill(t, s, []byte("x")); n != exhaustedSendQueue {
			t.Errorf("%d deliveries are queued, want %d", n, exhaustedSendQueue)
		}
	})
}
