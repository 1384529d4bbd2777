package endpoint

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

func some(n uint32) amqp.Optional[uint32] { return amqp.Some(n) }

// credits returns a flow with which the peer grants credit.
func credits(handle, count, credit uint32) *amqp.Flow {
	return &amqp.Flow{
		NextIncomingID: some(0), IncomingWindow: 1 << 20, OutgoingWindow: 1000,
		Handle: some(handle), DeliveryCount: some(count), LinkCredit: some(credit),
	}
}

// sender sets up a connection, a session and a link on which the peer receives, with handle 0.
func (peer *testPeer) sender() *Sender {
	peer.t.Helper()
	peer.helloSession()
	peer.attachAs(amqp.RoleReceiver, 0, "l")
	peer.h.clearCalls()
	return peer.h.snd[0]
}

// receiver sets up a connection, a session and a link on which the peer sends, with handle 0.
func (peer *testPeer) receiver() *Receiver {
	peer.t.Helper()
	peer.helloSession()
	peer.attachAs(amqp.RoleSender, 0, "l")
	if peer.h.credit > 0 {
		if f := next[*amqp.Flow](peer); f.LinkCredit != some(peer.h.credit) {
			peer.t.Fatalf("got %s", show(f))
		}
	}
	peer.h.clearCalls()
	return peer.h.rcv[0]
}

func (peer *testPeer) send(s *Sender, text string, settled bool) SendRef {
	peer.t.Helper()
	synctest.Wait() // let earlier frames, such as credit, be processed
	ref, err := s.Send(&Outgoing{Prefix: []byte(text), Settled: settled, Cookie: text}, nil)
	if err != nil {
		peer.t.Fatal(err)
	}
	return ref
}

// wantTransfer checks that the next frame is a complete delivery with the given id and payload.
func (peer *testPeer) wantTransfer(id uint32, payload string) {
	peer.t.Helper()
	f := peer.next()
	tr, ok := f.body.(*amqp.Transfer)
	if !ok || tr.DeliveryID != some(id) || tr.More || string(f.payload) != payload || len(tr.DeliveryTag) == 0 {
		peer.t.Fatalf("got %s %q, want delivery %d %q", show(f.body), f.payload, id, payload)
	}
}

func TestSendSucceedsOnlyWithinCredit(t *testing.T) {
	runScript(t, Config{}, false, &recorder{}, func(peer *testPeer) {
		s := peer.sender()
		if _, err := s.Send(&Outgoing{Prefix: []byte("x")}, nil); err != ErrNoCredit {
			t.Fatalf("got %v", err)
		}
		peer.write(0, credits(0, 0, 2))
		peer.h.wantCalls("credit 2 drain false")
		peer.send(s, "one", false)
		if n := s.Credit(); n != 1 {
			t.Errorf("got credit %d", n)
		}
		peer.send(s, "two", true)
		if _, err := s.Send(&Outgoing{Prefix: []byte("three")}, nil); err != ErrNoCredit {
			t.Fatalf("got %v", err)
		}
		peer.want(0, &amqp.Transfer{DeliveryID: some(0), DeliveryTag: []byte{0, 0, 0, 0}, MessageFormat: some(0)}, []byte("one")...)
		peer.want(0, &amqp.Transfer{DeliveryID: some(1), DeliveryTag: []byte{0, 0, 0, 1},
			MessageFormat: some(0), Settled: amqp.Some(true)}, []byte("two")...)
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 1, Settled: true, State: amqp.Accepted{}})
		peer.h.wantCalls("outcome one amqp.Accepted final true lost false sent true")
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 1, Settled: true, State: amqp.Accepted{}})
		peer.h.wantCalls()
		peer.wantIdle()
	})
}

func TestCreditExcludesDeliveriesInFlight(t *testing.T) {
	runScript(t, Config{SendQueue: 1 << 32}, false, &recorder{}, func(peer *testPeer) {
		s := peer.sender()
		peer.write(0, credits(0, 0, 5))
		peer.h.wantCalls("credit 5 drain false")
		for i := range 3 {
			peer.send(s, fmt.Sprint(i), true)
			peer.wantTransfer(uint32(i), fmt.Sprint(i))
		}
		// The receiver has seen one of three deliveries when it grants five, so two are in flight.
		peer.write(0, credits(0, 1, 5))
		peer.h.wantCalls("credit 3 drain false")
		// An absent delivery-count stands for the initial one.
		f := credits(0, 0, 4)
		f.DeliveryCount = amqp.Optional[uint32]{}
		peer.write(0, f)
		peer.h.wantCalls("credit 1 drain false")
		// Credit below the number in flight is zero, and the full 32-bit range does not overflow.
		peer.write(0, credits(0, 0, 2))
		peer.h.wantCalls("credit 0 drain false")
		peer.write(0, credits(0, 3, 1<<32-1))
		peer.h.wantCalls("credit 4294967295 drain false")
	})
}

func TestRevokedCreditKeepsDeliveriesQueued(t *testing.T) {
	runScript(t, Config{}, false, &recorder{}, func(peer *testPeer) {
		s := peer.sender()
		f := credits(0, 0, 3)
		f.IncomingWindow = 0 // no session window, so deliveries stay queued
		peer.write(0, f)
		peer.send(s, "a", true)
		peer.send(s, "b", true)
		peer.wantIdle()
		if n, bytes := s.Queued(); n != 2 || bytes != 2 {
			t.Errorf("queued %d, %d bytes", n, bytes)
		}
		peer.write(0, credits(0, 0, 1)) // opens the window, but with credit for only one
		peer.wantTransfer(0, "a")
		peer.wantIdle()
		if n := s.Credit(); n != 0 {
			t.Errorf("got credit %d", n)
		}
		peer.write(0, credits(0, 1, 2))
		peer.wantTransfer(1, "b")
		peer.wantIdle()
	})
}

func TestDrainedSenderSendsItsQueueAndReturnsTheRemainingCredit(t *testing.T) {
	runScript(t, Config{}, false, &recorder{}, func(peer *testPeer) {
		s := peer.sender()
		f := credits(0, 0, 10)
		f.Drain = true
		peer.write(0, f)
		peer.h.wantCalls("credit 10 drain true")
		peer.send(s, "last", true)
		s.Drained(nil)
		// The queued delivery is sent before the remaining credit is returned.
		peer.wantTransfer(0, "last")
		response := next[*amqp.Flow](peer)
		if response.DeliveryCount != some(10) || response.LinkCredit != some(0) || !response.Drain || response.NextOutgoingID != 1 {
			t.Fatalf("got %s", show(response))
		}
		if s.Draining() || s.Credit() != 0 {
			t.Error("still draining")
		}
		// A drain without credit also gets a response.
		f = credits(0, 10, 0)
		f.Drain = true
		peer.write(0, f)
		peer.h.wantCalls("credit 0 drain true")
		s.Drained(nil)
		if response = next[*amqp.Flow](peer); response.DeliveryCount != some(10) || !response.Drain {
			t.Fatalf("got %s", show(response))
		}
		peer.wantIdle()
		// Later credit is relative to the advanced delivery-count.
		peer.write(0, credits(0, 10, 1))
		peer.h.wantCalls("credit 1 drain false")
	})
}

func TestDrainedAtIgnoresAnAnswerToAnEarlierFlow(t *testing.T) {
	runScript(t, Config{}, false, &recorder{}, func(peer *testPeer) {
		s := peer.sender()
		poll := func(received uint32) {
			f := credits(0, received, 1)
			f.Drain = true
			peer.write(0, f)
			peer.h.wantCalls("credit 1 drain true")
		}
		poll(0)
		first := s.Flows()
		peer.send(s, "one", true)
		peer.wantTransfer(0, "one")
		poll(1)

		s.DrainedAt(first, nil)
		peer.wantIdle()
		s.DrainedAt(s.Flows(), nil)
		if response := next[*amqp.Flow](peer); response.DeliveryCount != some(2) || !response.Drain {
			t.Fatalf("got %s", show(response))
		}
	})
}

func TestEchoRequestsAreAnsweredAndCoalesced(t *testing.T) {
	runScript(t, Config{}, false, &recorder{credit: 4}, func(peer *testPeer) {
		peer.helloSession()
		peer.attachAs(amqp.RoleReceiver, 0, "out")
		peer.attachAs(amqp.RoleSender, 1, "in")
		next[*amqp.Flow](peer)
		// A flood of echo requests is coalesced.
		var b []byte
		for range 1000 {
			for _, handle := range []uint32{0, 1} {
				b = append(b, frameBytes(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 5,
					Handle: some(handle), LinkCredit: some(3), Echo: true}, nil)...)
			}
			b = append(b, frameBytes(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 5, Echo: true}, nil)...)
		}
		peer.writeBytes(b)
		n := 0
		for {
			f, ok := peer.poll()
			if !ok {
				break
			}
			n++
			got := f.body.(*amqp.Flow)
			if (got.Handle == some(0) && got.LinkCredit != some(3)) || (got.Handle == some(1) && got.LinkCredit != some(4)) {
				t.Errorf("got %s", show(got))
			}
		}
		if n < 2 || n > 300 { // a link flow also satisfies the session's echo
			t.Errorf("%d flows", n)
		}
		if n, want := len(peer.h.calls), 300; n > want {
			t.Errorf("handler was called %d times", n)
		}
	})
}

func TestSessionWindowLimitsTransfers(t *testing.T) {
	runScript(t, Config{}, false, &recorder{}, func(peer *testPeer) {
		s := peer.sender()
		f := credits(0, 0, 100)
		f.IncomingWindow = 3
		peer.write(0, f)
		for i := range 5 {
			peer.send(s, fmt.Sprint(i), true)
		}
		for i := range 3 {
			peer.wantTransfer(uint32(i), fmt.Sprint(i))
		}
		peer.wantIdle()
		// The peer has seen one of three transfers, and its window of three starts there.
		peer.write(0, &amqp.Flow{NextIncomingID: some(1), IncomingWindow: 3})
		peer.wantTransfer(3, "3")
		peer.wantIdle()
		peer.write(0, &amqp.Flow{NextIncomingID: some(4), IncomingWindow: 1})
		peer.wantTransfer(4, "4")
		peer.wantIdle()
	})
}

// A detached sender leaves the blocked list even if the window never opens.
func TestDetachedSendersDontWaitForTheWindow(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		closed := func(handle uint32) *amqp.Flow {
			f := credits(handle, 0, 10)
			f.IncomingWindow = 0
			return f
		}
		peer.attachAs(amqp.RoleReceiver, 1, "stays")
		peer.write(0, closed(1))
		synctest.Wait()
		peer.send(h.snd[0], "y", true)
		for i := range 50 {
			peer.attachAs(amqp.RoleReceiver, 0, "l")
			peer.write(0, closed(0))
			synctest.Wait()
			peer.send(h.snd[i+1], "x", true)
			peer.wantIdle()
			peer.write(0, &amqp.Detach{Closed: true})
			next[*amqp.Detach](peer)
		}
		peer.c.mu.Lock()
		n, capacity := len(h.sessions[0].blocked), cap(h.sessions[0].blocked)
		peer.c.mu.Unlock()
		if n != 1 || capacity > 4 {
			t.Errorf("%d blocked senders, capacity %d; want 1 and at most 4", n, capacity)
		}
		peer.write(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 10})
		peer.wantTransfer(0, "y")
		peer.wantIdle()
	})
}

func TestTransferIDsWrapAround(t *testing.T) {
	for _, c := range []struct {
		from, window, next, want uint32
	}{
		{0, 10, 0, 10},
		{5, 10, 8, 7},
		{0xfffffffe, 10, 2, 6},
		{0xfffffffe, 3, 2, 0},
		{7, 10, 5, 10}, // the peer claims more transfers than were sent
		{0, 0, 5, 0},
	} {
		if got := remainingWindow(c.from, c.window, c.next); got != c.want {
			t.Errorf("remainingWindow(%d, %d, %d) = %d, want %d", c.from, c.window, c.next, got, c.want)
		}
	}
	if !serialLess(0xffffffff, 0) || serialLess(0, 0xffffffff) || serialLess(3, 3) ||
		serialDistance(0xfffffff0, 0x10) != 0x20 || serialDistance(5, 4) != 0 {
		t.Error("serial number arithmetic")
	}
}

func TestWindowIsRenewed(t *testing.T) {
	runScript(t, Config{SessionWindow: 10}, false, &recorder{credit: 1000}, func(peer *testPeer) {
		peer.receiver()
		for i := range uint32(4) {
			peer.write(0, settledTransfer(i), 'x')
			peer.wantIdle()
		}
		peer.write(0, settledTransfer(4), 'x')
		f := next[*amqp.Flow](peer)
		if f.Handle.Set || f.IncomingWindow != 10 || f.NextIncomingID != some(5) {
			t.Errorf("got %s", show(f))
		}
		peer.wantIdle()
	})
}

func settledTransfer(id uint32) *amqp.Transfer {
	tr := transfer(id)
	tr.Settled = amqp.Some(true)
	return tr
}

func TestGrantBatchesFlows(t *testing.T) {
	runScript(t, Config{}, false, &recorder{credit: 10}, func(peer *testPeer) {
		r := peer.receiver()
		for i := range uint32(4) {
			peer.write(0, settledTransfer(i), 'x')
			synctest.Wait()
			r.Grant(1, nil)
			peer.wantIdle()
		}
		peer.write(0, settledTransfer(4), 'x')
		synctest.Wait()
		r.Grant(1, nil) // the peer has 5 left, and 10 are now available
		f := next[*amqp.Flow](peer)
		if f.LinkCredit != some(10) || f.DeliveryCount != some(5) {
			t.Errorf("got %s", show(f))
		}
		r.SetCredit(0, nil)
		if f = next[*amqp.Flow](peer); f.LinkCredit != some(0) {
			t.Errorf("got %s", show(f))
		}
		// 2.6.7: a delivery that was in flight when credit was reduced is accepted.
		peer.h.clearCalls()
		peer.write(0, settledTransfer(5), 'y')
		peer.h.wantCalls(`delivered "y" settled`)
		r.Grant(1, nil)
		if f = next[*amqp.Flow](peer); f.LinkCredit != some(1) || f.DeliveryCount != some(6) {
			t.Errorf("got %s", show(f))
		}
		peer.wantIdle()
	})
}

// Withhold never revokes announced credit; it only reduces later grants.
func TestWithholdReducesOnlyLaterGrants(t *testing.T) {
	runScript(t, Config{}, false, &recorder{credit: 4}, func(peer *testPeer) {
		r := peer.receiver()
		r.Withhold(3)
		r.SetFlowProperties(map[amqp.Symbol]any{"why": "disk"}, nil)
		if f := next[*amqp.Flow](peer); f.LinkCredit != some(4) || f.Properties["why"] != "disk" {
			t.Errorf("got %s", show(f))
		}
		for i := range uint32(4) {
			peer.write(0, settledTransfer(i), 'x')
			synctest.Wait()
			if i < 3 {
				r.Grant(1, nil)
				peer.wantIdle()
			}
		}
		r.Grant(1, nil)
		if f := next[*amqp.Flow](peer); f.LinkCredit != some(1) || f.DeliveryCount != some(4) || f.Properties != nil {
			t.Errorf("got %s", show(f))
		}
		r.Grant(3, nil)
		if f := next[*amqp.Flow](peer); f.LinkCredit != some(4) {
			t.Errorf("got %s", show(f))
		}
	})
}

func TestReceiverDrainEndsWhenTheSenderReturnsItsCredit(t *testing.T) {
	runScript(t, Config{}, false, &recorder{credit: 10}, func(peer *testPeer) {
		r := peer.receiver()
		if !r.Drain(nil) {
			t.Fatal("nothing to drain")
		}
		if f := next[*amqp.Flow](peer); !f.Drain || f.LinkCredit != some(10) {
			t.Fatalf("got %s", show(f))
		}
		peer.write(0, settledTransfer(0), 'x')
		peer.h.wantCalls(`delivered "x" settled`)
		peer.write(0, &amqp.Flow{NextIncomingID: some(0), NextOutgoingID: 1, Handle: some(0),
			DeliveryCount: some(10), LinkCredit: some(0), Available: some(7), Drain: true})
		peer.h.wantCalls("flowed 7 map[]", "drained")
		if r.Drain(nil) {
			t.Error("drained twice")
		}
		r.Grant(3, nil)
		if f := next[*amqp.Flow](peer); f.Drain || f.LinkCredit != some(3) || f.DeliveryCount != some(10) {
			t.Fatalf("got %s", show(f))
		}
	})
}

func TestFlowCarriesTheLatestPropertiesAndAvailableCount(t *testing.T) {
	runScript(t, Config{}, false, &recorder{credit: 1}, func(peer *testPeer) {
		s := peer.sender()
		s.SetAvailable(42)
		peer.wantIdle()
		var b Batch
		s.SetFlowProperties(map[amqp.Symbol]any{"backlog": uint64(1)}, &b)
		s.SetFlowProperties(map[amqp.Symbol]any{"backlog": uint64(2)}, &b)
		peer.wantIdle() // the batch defers waking the writer
		b.Flush()
		f := next[*amqp.Flow](peer)
		if f.Available != some(42) || f.Properties["backlog"] != uint64(2) || f.DeliveryCount != some(0) {
			t.Errorf("got %s", show(f))
		}
		peer.wantIdle()
		s.SetAvailable(41)
		echo := credits(0, 0, 0)
		echo.Echo = true
		peer.write(0, echo)
		if f = next[*amqp.Flow](peer); f.Available != some(41) || f.Properties != nil {
			t.Errorf("got %s", show(f))
		}
	})
}

// Flow properties set before the attach completes are sent whether or not there is credit.
func TestEarlyFlowPropertiesAreSentAfterTheAttachResponse(t *testing.T) {
	properties := map[amqp.Symbol]any{"why": "disk"}
	for _, credit := range []uint32{0, 3} {
		h := &recorder{}
		h.onAttached = func(l Link) {
			switch l := l.(type) {
			case *Sender:
				l.SetFlowProperties(properties, nil)
				l.Accept(l.AttachResponse())
			case *Receiver:
				l.SetFlowProperties(properties, nil)
				l.Accept(l.AttachResponse(), credit)
			}
		}
		runScript(t, Config{}, false, h, func(peer *testPeer) {
			peer.helloSession()
			for i, role := range []amqp.Role{amqp.RoleSender, amqp.RoleReceiver} {
				peer.attachAs(role, uint32(i), string(rune('a'+i)))
				f := next[*amqp.Flow](peer)
				if f.Handle != some(uint32(i)) || f.Properties["why"] != "disk" || (role == amqp.RoleSender && f.LinkCredit != some(credit)) {
					t.Errorf("got %s", show(f))
				}
				peer.wantIdle()
			}
		})
		h = &recorder{}
		runScript(t, Config{}, false, h, func(peer *testPeer) {
			peer.helloSession()
			ours := amqp.Attach{Source: &amqp.Source{}, Target: &amqp.Target{}}
			ours.Name = "in"
			r, err := h.sessions[0].NewReceiver(ours, credit, nil)
			if err != nil {
				t.Fatal(err)
			}
			ours.Name = "out"
			s, err := h.sessions[0].NewSender(ours, nil)
			if err != nil {
				t.Fatal(err)
			}
			peer.skip()
			r.SetFlowProperties(properties, nil)
			s.SetFlowProperties(properties, nil)
			peer.wantIdle()
			peer.write(0, attach(amqp.RoleSender, 7, "in"))
			if f := next[*amqp.Flow](peer); f.Handle != some(0) || f.Properties["why"] != "disk" || f.LinkCredit != some(credit) {
				t.Errorf("got %s", show(f))
			}
			peer.write(0, attach(amqp.RoleReceiver, 8, "out"))
			if f := next[*amqp.Flow](peer); f.Handle != some(1) || f.Properties["why"] != "disk" {
				t.Errorf("got %s", show(f))
			}
			peer.wantIdle()
		})
	}
}

func TestFloodWithoutReadingIsBounded(t *testing.T) {
	// The peer requests far more responses than its socket holds, and does not read. No queue may grow.
	h := &recorder{credit: 100}
	runScript(t, Config{WriteTimeout: time.Minute}, false, h, func(peer *testPeer) {
		peer.receiver()
		gate := make(chan struct{})
		resume := peer.pauseReading() // blocks all writes of the connection
		go func() {
			defer close(gate)
			for i := range uint32(20000) {
				f := &amqp.Flow{NextIncomingID: some(0), IncomingWindow: i, Handle: some(0), Echo: true}
				if _, err := peer.nc.Write(frameBytes(0, f, nil)); err != nil {
					return
				}
			}
		}()
		<-gate
		c := peer.c
		c.mu.Lock()
		dirty, events := c.out.dirty.Len(), cap(c.events)
		c.mu.Unlock()
		resume()
		if dirty > 8 || events > 1000 {
			t.Errorf("%d dirty sessions, capacity for %d events", dirty, events)
		}
		synctest.Wait()
		n := 0
		for {
			if _, ok := peer.poll(); !ok {
				break
			}
			n++
		}
		if n > 10 {
			t.Errorf("%d responses, want at most 10", n)
		}
	})
}

// Proton counts a delivery at its first frame. It takes a flow that does not count it yet for a drain, and stalls.
func TestFlowWaitsForTheEndOfADelivery(t *testing.T) {
	runScript(t, Config{SendQueue: 1 << 32}, false, &recorder{}, func(peer *testPeer) {
		s := peer.sender()
		grant := credits(0, 0, 5)
		grant.IncomingWindow = 1
		peer.write(0, grant)
		twoFrames := string(make([]byte, defaultMaxFrameSize+1000))
		peer.send(s, twoFrames, true)
		peer.send(s, twoFrames, true)
		if first := next[*amqp.Transfer](peer); !first.More {
			peer.t.Fatalf("got %s, want the first frame of two", show(first))
		}

		s.SetFlowProperties(map[amqp.Symbol]any{"backlog": uint64(7)}, nil)
		peer.wantIdle()

		peer.window(1, 100)
		if last := next[*amqp.Transfer](peer); last.More {
			peer.t.Fatalf("got %s, want the last frame", show(last))
		}
		// The flow does not wait for the second delivery too.
		flow := next[*amqp.Flow](peer)
		if flow.DeliveryCount != some(1) || flow.LinkCredit != some(4) || flow.Properties["backlog"] != uint64(7) {
			t.Errorf("got %s, want delivery-count 1, link-credit 4 and the property", show(flow))
		}
		if _, frames := peer.fragments(); frames != 2 {
			t.Errorf("the second delivery has %d frames, want 2", frames)
		}
	})
}

// Receivers count a delivery at its first frame (Proton) or at its last (go-amqp). Either way, it takes one credit.
func TestG14FlowDuringADeliveryKeepsTheCredit(t *testing.T) {
	for name, flow := range map[string]*amqp.Flow{
		"counted at the first frame": credits(0, 1, 2),
		"counted at the last frame":  credits(0, 0, 3),
	} {
		t.Run(name, func(t *testing.T) {
			runScript(t, Config{SendQueue: 1 << 32}, false, &recorder{}, func(peer *testPeer) {
				s := peer.sender()
				grant := credits(0, 0, 3)
				grant.IncomingWindow = 1
				peer.write(0, grant)
				peer.send(s, string(make([]byte, defaultMaxFrameSize+1000)), true)
				if first := next[*amqp.Transfer](peer); !first.More {
					peer.t.Fatalf("got %s, want the first frame of two", show(first))
				}

				peer.write(0, flow) // also opens the session window
				next[*amqp.Transfer](peer)
				if n := s.Credit(); n != 2 {
					peer.t.Errorf("after one of three deliveries, the credit is %d, want 2", n)
				}
			})
		})
	}
}

func TestAbortedDeliveryEndsAPauseOfCredit(t *testing.T) {
	h := &recorder{credit: 100}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.receiver()
		h.rcv[0].PauseCredit()
		if f := next[*amqp.Flow](peer); f.LinkCredit != some(1) {
			t.Fatalf("during the pause: got %s", show(f))
		}
		aborted := transfer(0)
		aborted.Aborted = true
		peer.write(0, aborted)
		if f := next[*amqp.Flow](peer); f.LinkCredit != some(100) {
			t.Errorf("after the abort: got %s", show(f))
		}
	})
}
