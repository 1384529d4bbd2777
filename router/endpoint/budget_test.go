package endpoint

import (
	"context"
	"errors"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// exhausted returns an exhausted budget and a function that frees it.
func exhausted() (*Budget, func()) {
	b := NewBudget(10_000)
	b.Charge(10_000)
	return b, func() { b.Release(10_000) }
}

func TestReaderWaitsForMemoryAtTransfers(t *testing.T) {
	b, free := exhausted()
	h := &recorder{credit: 100}
	runScript(t, Config{Budget: b, IdleTimeout: time.Second}, false, h, func(peer *testPeer) {
		peer.receiver()
		peer.attachAs(amqp.RoleReceiver, 1, "out")
		h.clearCalls()
		// Frames before the transfer are processed; frames after it wait.
		input := append(frameBytes(0, credits(1, 0, 5), nil), frameBytes(0, transfer(0), []byte("x"))...)
		peer.writeBytes(append(input, frameBytes(0, credits(1, 0, 6), nil)...))
		h.wantCalls("credit 5 drain false")
		time.Sleep(time.Minute) // a paused reader must not hit the idle timeout
		h.wantCalls()
		peer.wantIdle()
		// The writer is not paused.
		peer.send(h.snd[0], "y", true)
		peer.wantTransfer(0, "y")
		free()
		time.Sleep(budgetPollInterval)
		h.wantCalls(`delivered "x"`, "credit 5 drain false") // 6 granted, 1 in flight
	})
}

func TestConsumersAndInternalConnsIgnoreBudget(t *testing.T) {
	b, free := exhausted()
	defer free()
	h := &recorder{credit: 100}
	runScript(t, Config{Budget: b}, false, h, func(peer *testPeer) {
		s := peer.sender()
		peer.write(0, credits(0, 0, 5))
		h.wantCalls("credit 5 drain false")
		peer.send(s, "y", false)
		peer.wantTransfer(0, "y")
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Accepted{}})
		h.wantCalls("outcome y amqp.Accepted final true lost false sent true")
	})
	h = &recorder{credit: 100}
	runScript(t, Config{Budget: b, Internal: true}, false, h, func(peer *testPeer) {
		peer.receiver()
		peer.write(0, transfer(0), 'x')
		h.wantCalls(`delivered "x"`)
	})
}

func TestReaderDoesNotWaitForeverForItsOwnQueue(t *testing.T) {
	for _, mode := range []amqp.ReceiverSettleMode{amqp.ReceiverFirst, amqp.ReceiverSecond} {
		// All memory is queued for a peer, and the flow that would free it is behind a transfer that needs memory.
		b := NewBudget(10_000)
		h := &recorder{credit: 4}
		runScript(t, Config{Budget: b}, false, h, func(peer *testPeer) {
			peer.helloSession()
			peer.attachAs(amqp.RoleReceiver, 0, "out")
			a := attach(amqp.RoleSender, 1, "in")
			a.RcvSettleMode = mode
			peer.write(0, a)
			next[*amqp.Attach](peer)
			next[*amqp.Flow](peer)
			f := credits(0, 0, 5)
			f.IncomingWindow = 0
			peer.write(0, f)
			h.clearCalls()
			m := NewMessage(make([]byte, 10_000), b)
			if _, err := h.snd[0].Send(&Outgoing{Message: m, Tail: m.Bytes(), Settled: true}, nil); err != nil {
				t.Fatal(err)
			}
			m.Release()
			one, two, three := transfer(0), transfer(1), transfer(2)
			one.Handle, two.Handle, three.Handle = 1, 1, 1
			two.More = true
			three.Settled = amqp.Some(true)
			input := frameBytes(0, one, []byte("x"))
			input = append(input, frameBytes(0, two, []byte("y"))...)
			input = append(input, frameBytes(0, &amqp.Transfer{Handle: 1}, []byte("z"))...)
			input = append(input, frameBytes(0, three, []byte("!"))...)
			input = append(input, frameBytes(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 9, NextOutgoingID: 4}, nil)...)
			peer.writeBytes(input)
			time.Sleep(budgetWaitTimeout - time.Millisecond)
			peer.wantIdle()
			time.Sleep(2 * time.Millisecond)
			d := next[*amqp.Disposition](peer)
			if r, ok := d.State.(amqp.Rejected); !ok || r.Error.Condition != amqp.ErrCondResourceLimitExceeded ||
				d.First != 0 || d.Last != 1 || d.Settled != (mode == amqp.ReceiverFirst) {
				t.Errorf("got %s", show(d))
			}
			peer.skipFlows()
			if payload, _ := peer.fragments(); len(payload) != 10_000 {
				t.Errorf("%d bytes", len(payload))
			}
			if mode == amqp.ReceiverSecond {
				peer.write(0, &amqp.Disposition{First: 0, Last: 1, Settled: true})
			}
			h.wantCalls()
			// Memory is available again, and the refused deliveries used no credit.
			four := transfer(3)
			four.Handle = 1
			peer.write(0, four, 'w')
			h.wantCalls(`delivered "w"`)
			if r := h.rcv[0]; r.Credit() != 3 {
				t.Errorf("got credit %d", r.Credit())
			}
			if in, _ := h.sessions[0].Unsettled(); in != 1 {
				t.Errorf("%d unsettled", in)
			}
			if n := peer.c.Stats().Refused; n != 3 {
				t.Errorf("%d refused", n)
			}
		})
		if b.Used() != 0 {
			t.Errorf("%d bytes left", b.Used())
		}
	}
}

func TestG16LinkCanCloseItsConnectionInsteadOfRefusing(t *testing.T) {
	b := NewBudget(10_000)
	h := &recorder{credit: 4}
	runScript(t, Config{Budget: b}, false, h, func(peer *testPeer) {
		peer.helloSession()
		peer.attachAs(amqp.RoleReceiver, 0, "out")
		peer.write(0, attach(amqp.RoleSender, 1, "in"))
		next[*amqp.Attach](peer)
		next[*amqp.Flow](peer)
		closedWindow := credits(0, 0, 5)
		closedWindow.IncomingWindow = 0
		peer.write(0, closedWindow)
		h.clearCalls()
		h.rcv[0].SetCloseWhenOutOfMemory(true)

		// A message that waits for the peer's window takes all of the memory.
		m := NewMessage(make([]byte, 10_000), b)
		if _, err := h.snd[0].Send(&Outgoing{Message: m, Tail: m.Bytes(), Settled: true}, nil); err != nil {
			t.Fatal(err)
		}
		m.Release()
		incoming := transfer(0)
		incoming.Handle = 1
		peer.write(0, incoming, 'x')
		time.Sleep(budgetWaitTimeout + time.Millisecond)
		if c := next[*amqp.Close](peer); c.Error == nil || c.Error.Condition != amqp.ErrCondConnectionForced {
			t.Errorf("got %s", show(c))
		}
	})
}

func TestCloseDoesNotWaitForMemory(t *testing.T) {
	b, free := exhausted()
	defer free()
	h := &recorder{credit: 100}
	runScript(t, Config{Budget: b}, false, h, func(peer *testPeer) {
		peer.receiver()
		peer.write(0, transfer(0), 'x')
		peer.stop()
		next[*amqp.Close](peer)
		peer.write(0, &amqp.Close{})
		peer.wantRun()
		peer.wantEOF()
	})
}

func TestPartialMessageIsEvicted(t *testing.T) {
	// Two connections fill the budget with incomplete messages, so neither can finish.
	b := NewBudget(90_000)
	large, small := &recorder{credit: 10}, &recorder{credit: 10}
	begin := func(peer *testPeer, n int) {
		tr := transfer(0)
		tr.More = true
		peer.write(0, tr, make([]byte, n)...)
	}
	runScript(t, Config{Budget: b, IdleTimeout: -1}, false, large, func(peer *testPeer) {
		peer.receiver()
		begin(peer, 60_000) // then silence: this reader blocks on the socket, not on memory
		ours, theirs := net.Pipe()
		other := &testPeer{t: t, nc: theirs, h: small, ran: make(chan error, 1), max: 1 << 20}
		other.c = Accept(ours, Config{ContainerID: "us", Budget: b, IdleTimeout: -1}, small)
		small.t, small.peer = peer.t, other
		other.t = peer.t
		go func() { other.ran <- other.c.Run(context.Background()) }()
		go other.read()
		other.receiver()
		begin(other, 30_000)
		synctest.Wait()
		if !b.Exhausted() {
			t.Fatalf("used %d", b.Used())
		}
		other.write(0, &amqp.Transfer{}, make([]byte, 1000)...)
		small.wantCalls()
		time.Sleep(budgetWaitTimeout + time.Millisecond)
		large.wantCalls("detached l closed false err amqp:resource-limit-exceeded response false lost true")
		if d := next[*amqp.Detach](peer); condition(d.Error) != string(amqp.ErrCondResourceLimitExceeded) {
			t.Errorf("got %v", d.Error)
		}
		synctest.Wait()
		if len(small.delivered) != 1 || len(small.delivered[0]) != 31_000 {
			t.Errorf("%d deliveries", len(small.delivered))
		}
		// The remaining frames of the evicted message are discarded.
		peer.write(0, &amqp.Transfer{}, 'x')
		peer.write(0, &amqp.Detach{Closed: true})
		large.wantCalls()
		_ = theirs.Close()
		<-other.ran
	})
	if b.Used() != 0 {
		t.Errorf("%d bytes left", b.Used())
	}
}

func TestBudgetWakesAllWaiters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, free := exhausted()
		done := make(chan int, 10)
		for i := range 10 {
			go func() {
				b.wait(nextFrame{receiver: &Receiver{session: &Session{conn: &Conn{}}}, last: true}, time.Now(), nil, nil)
				done <- i
			}()
		}
		synctest.Wait()
		b.Release(100) // less than the headroom
		synctest.Sleep(budgetPollInterval)
		if len(done) != 0 {
			t.Errorf("%d waiters resumed", len(done))
		}
		b.Charge(100)
		free()
		synctest.Sleep(budgetPollInterval)
		if len(done) != 10 {
			t.Errorf("%d waiters resumed", len(done))
		}
	})
	var none *Budget
	none.Charge(1)
	none.Release(1)
	if none.Exhausted() || none.Used() != 0 || none.Limit() != 0 {
		t.Error("a nil budget has a limit")
	}
	if b := NewBudget(7); b.Limit() != 7 {
		t.Error("limit")
	}
}

func TestPeerThatDoesNotReadIsDropped(t *testing.T) {
	h := &recorder{}
	b := NewBudget(1 << 20)
	runScript(t, Config{WriteTimeout: 5 * time.Second, IdleTimeout: -1, Budget: b}, false, h, func(peer *testPeer) {
		s := peer.sender()
		peer.write(0, credits(0, 0, 100))
		h.clearCalls()
		peer.pauseReading() // takes effect after one more read
		for range 10 {
			m := NewMessage(make([]byte, 50_000), b)
			if _, err := s.Send(&Outgoing{Message: m, Tail: m.Bytes(), Cookie: "m"}, nil); err != nil {
				t.Fatal(err)
			}
			m.Release()
		}
		err := <-peer.ran
		if !errors.Is(err, ErrDropped) {
			t.Errorf("Run: %v", err)
		}
		if len(h.outcomes) != 10 || b.Used() != 0 {
			t.Errorf("%d outcomes, %d bytes", len(h.outcomes), b.Used())
		}
	})
}

func TestCloseTimesOutIfThePeerDoesNotRead(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{WriteTimeout: time.Hour, CloseTimeout: 2 * time.Second, IdleTimeout: -1}, false, h, func(peer *testPeer) {
		s := peer.sender()
		peer.write(0, credits(0, 0, 100))
		h.clearCalls()
		peer.pauseReading()
		for range 10 {
			peer.send(s, string(make([]byte, 50_000)), true)
		}
		start := time.Now()
		time.Sleep(time.Second)
		peer.stop()
		<-peer.ran
		if took := time.Since(start); took > 4*time.Second {
			t.Errorf("took %v", took)
		}
	})
}

// Records of unsettled deliveries are charged to the budget, in both directions.
func TestG07UnsettledDeliveriesCount(t *testing.T) {
	const n = 1000
	b := NewBudget(1 << 30)
	h := &recorder{credit: n}
	runScript(t, Config{Budget: b}, false, h, func(peer *testPeer) {
		r := peer.receiver()
		peer.attachAs(amqp.RoleReceiver, 1, "out")
		peer.write(0, credits(1, 0, n))
		synctest.Wait()
		want := func(records int64) {
			t.Helper()
			peer.skip()
			if off := b.Used() - records*recordSize; off > recordChargeStep || off < -recordChargeStep {
				t.Errorf("%d bytes counted for %d records", b.Used(), records)
			}
		}
		for range n {
			if _, err := h.snd[0].Send(&Outgoing{Prefix: []byte("x")}, nil); err != nil {
				t.Fatal(err)
			}
		}
		want(n)
		for i := range uint32(n) {
			peer.write(0, transfer(i), 'x')
		}
		want(2 * n)
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, Last: n - 1, Settled: true})
		want(n)
		for _, ref := range h.refs[:n-10] {
			r.Settle(ref, amqp.Accepted{}, nil)
		}
		want(10)
	})
	if b.Used() != 0 {
		t.Errorf("%d bytes left", b.Used())
	}
}

// A reader must not wait forever for memory that the peer's dispositions would free, because they may be behind the
// paused transfer.
func TestReaderDoesNotWaitForeverForUnsettledRecords(t *testing.T) {
	const n = 200
	b := NewBudget(n * recordSize / 2)
	h := &recorder{credit: n}
	runScript(t, Config{Budget: b}, false, h, func(peer *testPeer) {
		peer.receiver()
		peer.attachAs(amqp.RoleReceiver, 1, "out")
		peer.write(0, credits(1, 0, n))
		synctest.Wait()
		for range n {
			if _, err := h.snd[0].Send(&Outgoing{Prefix: []byte("x")}, nil); err != nil {
				t.Fatal(err)
			}
			synctest.Wait() // the queue is short once the budget is exhausted
		}
		peer.skip()
		if !b.Exhausted() {
			t.Fatalf("%d bytes counted", b.Used())
		}
		h.clearCalls()
		settled := &amqp.Disposition{Role: amqp.RoleReceiver, Last: n - 1, Settled: true}
		peer.writeBytes(append(frameBytes(0, transfer(0), []byte("x")), frameBytes(0, settled, nil)...))
		synctest.Sleep(budgetWaitTimeout + time.Millisecond)
		if len(h.outcomes) != n {
			t.Errorf("%d outcomes", len(h.outcomes))
		}
		if d := next[*amqp.Disposition](peer); condition(d.State.(amqp.Rejected).Error) != string(amqp.ErrCondResourceLimitExceeded) {
			t.Errorf("got %s", show(d))
		}
	})
}
