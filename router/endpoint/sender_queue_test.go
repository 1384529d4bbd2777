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

// shut opens everything, with a link on which we send, much credit and no session window.
func (tk *talk) shut(credit uint32) *Sender {
	tk.t.Helper()
	s := tk.sender()
	f := credits(0, 0, credit)
	f.IncomingWindow = 0
	tk.say(0, f)
	synctest.Wait()
	return s
}

// window opens the peer's session window for n transfers more, without a word about a link.
func (tk *talk) window(next, n uint32) {
	tk.t.Helper()
	tk.say(0, &amqp.Flow{NextIncomingID: some(next), IncomingWindow: n})
}

// fill sends until there is no credit.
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

// A peer that gives credit for a million messages and no session window must not have them queued here.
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
			converse(t, Config{Budget: b}, false, h, func(tk *talk) {
				s := tk.shut(1_000_000)
				h.wantCalls("credit 1024 drain false")
				payload := make([]byte, c.size)
				if n := fill(t, s, payload); n < c.least || n > c.most {
					t.Errorf("%d deliveries were taken", n)
				}
				if _, bytes := s.Queued(); bytes > c.mostBytes {
					t.Errorf("%d bytes are queued", bytes)
				}
				if n := s.Credit(); n != 0 {
					t.Errorf("credit %d", n)
				}
				tk.wantIdle()
				h.wantCalls()
			})
			if b.Used() != 0 {
				t.Errorf("%d bytes left", b.Used())
			}
		})
	}
}

// A peer that has a window of 32 bits, and does not read, is no better.
func TestG07WindowWithoutReadingQueuesLittle(t *testing.T) {
	h := &recorder{}
	converse(t, Config{IdleTimeout: -1}, false, h, func(tk *talk) {
		s := tk.sender()
		f := credits(0, 0, 1<<32-1)
		f.IncomingWindow = 1<<32 - 1
		tk.say(0, f)
		h.forget()
		tk.standStill()
		fill(t, s, make([]byte, 10))
		synctest.Wait()
		fill(t, s, make([]byte, 10))
		if n, _ := s.Queued(); n > 5*1024 {
			t.Errorf("%d are queued", n)
		}
	})
}

// Whoever was told that there is no room is told when there is, once for many.
func TestRoomIsTold(t *testing.T) {
	h := &recorder{}
	converse(t, Config{SendQueue: 100}, false, h, func(tk *talk) {
		s := tk.shut(1000)
		h.wantCalls("credit 100 drain false")
		fill(t, s, []byte("x"))
		tk.window(0, 40)
		tk.skip()
		h.wantCalls()
		tk.window(40, 20)
		tk.skip()
		h.wantCalls("credit 60 drain false")
		if n := fill(t, s, []byte("x")); n != 60 {
			t.Errorf("%d were taken", n)
		}
		// As large a window as is needed: each time that half of the queue is empty.
		tk.window(60, 1000)
		tk.skip()
		synctest.Wait()
		if n := len(h.calls); n != 1 {
			t.Errorf("%q", h.calls)
		}
	})
}

// An owner that sends only what Credit has told, as a store does, gets all of the peer's credit in the end, though the peer says nothing more.
func TestRoomIsToldToWhoKeepsToTheCredit(t *testing.T) {
	for _, burst := range []int{1, 7, 1000} {
		h := &recorder{}
		var mu sync.Mutex // an owner that keeps count must not have it change between a Send and its count
		allowed, sent, calls := 0, 0, 0
		h.onCredit = func(s *Sender) {
			mu.Lock()
			defer mu.Unlock()
			allowed, calls = int(s.Credit()), calls+1
		}
		converse(t, Config{SendQueue: 64}, false, h, func(tk *talk) {
			s := tk.sender()
			f := credits(0, 0, 5000)
			f.IncomingWindow = 1 << 20
			tk.say(0, f)
			synctest.Wait()
			if burst == 7 {
				s.Credit() // somebody else who asks takes nothing away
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
			tk.skip()
			if calls > 200 {
				t.Errorf("credit was told %d times", calls)
			}
		})
	}
}

// 2.6.7: a drain is not answered because the queue was full once, while there is more to send.
func TestDrainWaitsForRoom(t *testing.T) {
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
	converse(t, Config{SendQueue: 100}, false, h, func(tk *talk) {
		tk.sender()
		f := credits(0, 0, 1000)
		f.IncomingWindow, f.Drain = 0, true
		tk.say(0, f)
		tk.wantIdle()
		tk.window(0, 1000)
		for i := range uint32(250) {
			tk.wantTransfer(i, "x")
		}
		if f := next[*amqp.Flow](tk); f.DeliveryCount != some(1000) || f.LinkCredit != some(0) || !f.Drain {
			t.Errorf("got %s", show(f))
		}
		tk.wantIdle()
	})
}

// A reader that waits for memory hears of room all the same.
func TestRoomIsToldWhileMemoryIsShort(t *testing.T) {
	b, give := exhausted()
	defer give()
	h := &recorder{credit: 10}
	converse(t, Config{SendQueue: 10, Budget: b}, false, h, func(tk *talk) {
		s := tk.shut(1000)
		tk.attachAs(amqp.RoleSender, 1, "in")
		next[*amqp.Flow](tk)
		fill(t, s, []byte("x"))
		h.forget()
		tr := transfer(0)
		tr.Handle = 1
		tk.bytes(append(frameBytes(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 10}, nil), frameBytes(0, tr, []byte("y"))...))
		time.Sleep(time.Millisecond)
		tk.skip()
		synctest.Wait()
		if len(h.calls) == 0 || !strings.HasPrefix(h.calls[0], "credit ") {
			t.Errorf("told %q", h.calls)
		}
	})
}

func TestCancelMakesRoom(t *testing.T) {
	h := &recorder{}
	converse(t, Config{SendQueue: 2}, false, h, func(tk *talk) {
		s := tk.shut(10)
		h.wantCalls("credit 2 drain false")
		first := tk.send(s, "a", false)
		tk.send(s, "b", false)
		if _, err := s.Send(&Outgoing{}, nil); err != ErrNoCredit {
			t.Errorf("got %v", err)
		}
		s.Cancel(first)
		h.wantCalls("credit 1 drain false")
	})
}
