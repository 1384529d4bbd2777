package endpoint

import (
	"bytes"
	"fmt"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
)

func TestSettleMergesIntoRanges(t *testing.T) {
	h := &recorder{credit: 100}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		r := peer.receiver()
		for i := range uint32(10) {
			peer.write(0, transfer(i), 'x')
		}
		peer.h.clearCalls()
		var b Batch
		rejected := amqp.Rejected{Error: amqp.Errorf(amqp.ErrCondNotAllowed, "no")}
		for _, i := range []int{5, 3, 4, 0, 9, 8, 1} {
			if !r.Settle(h.refs[i], amqp.Accepted{}, &b) {
				t.Errorf("Settle of delivery %d returned false", i)
			}
		}
		r.Settle(h.refs[6], rejected, &b)
		r.Settle(h.refs[7], rejected, &b)
		if r.Settle(h.refs[5], amqp.Released{}, &b) {
			t.Error("a second Settle returned true")
		}
		b.Flush()
		accepted := func(first, last uint32) *amqp.Disposition {
			return &amqp.Disposition{Role: amqp.RoleReceiver, First: first, Last: last, Settled: true, State: amqp.Accepted{}}
		}
		peer.want(0, accepted(0, 1))
		peer.want(0, accepted(3, 5))
		peer.want(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 6, Last: 7, Settled: true, State: rejected})
		peer.want(0, accepted(8, 9))
		peer.wantIdle()
		r.Settle(h.refs[2], nil, nil)
		peer.want(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 2, Last: 2, Settled: true})
		if in, _ := h.sessions[0].Unsettled(); in != 0 {
			t.Errorf("%d unsettled", in)
		}
	})
}

func TestReceiverSettlesSecond(t *testing.T) {
	h := &recorder{credit: 100}
	h.onAttached = func(l Link) {
		a := l.AttachResponse()
		a.RcvSettleMode = amqp.ReceiverSecond
		l.(*Receiver).Accept(a, 100)
	}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		if a := peer.attachAs(amqp.RoleSender, 0, "l"); a.RcvSettleMode != amqp.ReceiverSecond {
			t.Fatalf("got %s", show(a))
		}
		next[*amqp.Flow](peer)
		peer.write(0, transfer(0), 'x')
		peer.write(0, transfer(1), 'y')
		h.clearCalls()
		for _, ref := range h.refs {
			if !h.rcv[0].Settle(ref, amqp.Accepted{}, nil) {
				t.Error("Settle returned false")
			}
			peer.want(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: ref.d.id, Last: ref.d.id, State: amqp.Accepted{}})
		}
		if h.rcv[0].Settle(h.refs[0], amqp.Released{}, nil) {
			t.Error("a second outcome was accepted")
		}
		if in, _ := h.sessions[0].Unsettled(); in != 2 {
			t.Errorf("%d unsettled", in)
		}
		peer.write(0, &amqp.Disposition{Role: amqp.RoleSender, First: 0, Last: 1, Settled: true, State: amqp.Accepted{}})
		h.wantCalls("sender state amqp.Accepted settled true", "sender state amqp.Accepted settled true")
		if in, _ := h.sessions[0].Unsettled(); in != 0 {
			t.Errorf("%d unsettled", in)
		}
		peer.wantIdle()
	})
}

func TestSenderSettlesUnsettledOutcome(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		s := peer.sender()
		peer.write(0, credits(0, 0, 100))
		h.clearCalls()
		for i := range 3 {
			peer.send(s, fmt.Sprint(i), false)
			peer.wantTransfer(uint32(i), fmt.Sprint(i))
		}
		ref, err := s.Send(&Outgoing{Prefix: []byte("held"), HoldSettle: true, Cookie: "held"}, nil)
		if err != nil {
			t.Fatal(err)
		}
		peer.wantTransfer(3, "held")
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 3, State: amqp.Released{}})
		h.wantCalls(
			"outcome 0 amqp.Released final true lost false sent true",
			"outcome 1 amqp.Released final true lost false sent true",
			"outcome 2 amqp.Released final true lost false sent true",
			"outcome held amqp.Released final false lost false sent true",
		)
		if h.outcomes[3].Ref != ref || h.outcomes[0].Ref != (SendRef{}) {
			t.Errorf("refs %v", h.outcomes)
		}
		peer.want(0, &amqp.Disposition{Role: amqp.RoleSender, First: 0, Last: 2, Settled: true, State: amqp.Released{}})
		peer.wantIdle()
		if !s.Settle(ref, amqp.Released{}, nil) {
			t.Error("Settle returned false")
		}
		peer.want(0, &amqp.Disposition{Role: amqp.RoleSender, First: 3, Last: 3, Settled: true, State: amqp.Released{}})
		if s.Settle(ref, amqp.Released{}, nil) {
			t.Error("a second Settle returned true")
		}
		h.wantCalls()
	})
}

func TestNonTerminalStateIsNotFinal(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		s := peer.sender()
		peer.write(0, credits(0, 0, 100))
		h.clearCalls()
		peer.send(s, "x", false)
		peer.wantTransfer(0, "x")
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 0, State: amqp.Received{SectionNumber: 1}})
		h.wantCalls("outcome x amqp.Received final false lost false sent true")
		peer.wantIdle()
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 0, Settled: true})
		h.wantCalls("outcome x <nil> final true lost false sent true")
	})
}

func TestIncomingFramesAreJoinedUnlessTheDeliveryIsAborted(t *testing.T) {
	h := &recorder{credit: 100}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.receiver()
		first := transfer(0)
		first.More = true
		peer.write(0, first, []byte("one,")...)
		peer.write(0, &amqp.Transfer{More: true}, []byte("two,")...)
		h.wantCalls()
		peer.write(0, &amqp.Transfer{}, []byte("three")...)
		h.wantCalls(`delivered "one,two,three"`)

		// The settled flag counts on any frame.
		first = transfer(1)
		first.More = true
		peer.write(0, first, 'a')
		peer.write(0, &amqp.Transfer{DeliveryID: some(1), DeliveryTag: []byte{1}, Settled: amqp.Some(true)}, 'b')
		h.wantCalls(`delivered "ab" settled`)

		// An aborted delivery is discarded, whatever its more flag.
		first = transfer(2)
		first.More = true
		peer.write(0, first, 'a')
		peer.write(0, &amqp.Transfer{Aborted: true, More: true}, 'b')
		peer.write(0, transfer(3), 'c')
		h.wantCalls(`delivered "c"`)
		if in, _ := h.sessions[0].Unsettled(); in != 2 {
			t.Errorf("%d unsettled", in)
		}
		if n := h.rcv[0].Credit(); n != 97 { // the aborted delivery's credit is restored
			t.Errorf("got credit %d", n)
		}

		// The sender may settle an incomplete delivery.
		first = transfer(4)
		first.More = true
		peer.write(0, first, 'a')
		peer.write(0, &amqp.Disposition{Role: amqp.RoleSender, First: 4, Last: 4, Settled: true})
		peer.write(0, &amqp.Transfer{}, 'b')
		h.wantCalls(`delivered "ab" settled`)
		peer.wantIdle()
	})
}

func TestEmptyDeliveriesArriveAndResumedOnesAreIgnored(t *testing.T) {
	h := &recorder{credit: 100}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.receiver()
		peer.write(0, transfer(0))
		h.wantCalls(`delivered ""`)
		// 2.7.5: a resumed delivery that is not in the local unsettled map is ignored.
		resumed := transfer(1)
		resumed.Resume, resumed.More = true, true
		peer.write(0, resumed, 'x')
		peer.write(0, &amqp.Transfer{}, 'y')
		peer.write(0, transfer(2), 'z')
		h.wantCalls(`delivered "z"`)
		if n := h.rcv[0].Credit(); n != 98 { // the ignored delivery's credit is restored
			t.Errorf("got credit %d", n)
		}
	})
}

// The handler cannot replenish credit for deliveries that it never sees, so the engine must.
func TestCreditOfDiscardedDeliveriesIsRestored(t *testing.T) {
	aborted := func(peer *testPeer, id uint32) {
		first := transfer(id)
		first.More = true
		peer.write(0, first, 'a')
		peer.write(0, &amqp.Transfer{Aborted: true})
	}
	firstFrame := func(peer *testPeer, id uint32) {
		tr := transfer(id)
		tr.Aborted = true
		peer.write(0, tr)
	}
	resumed := func(peer *testPeer, id uint32) {
		tr := transfer(id)
		tr.Resume = true
		peer.write(0, tr, 'x')
	}
	for name, unseen := range map[string]func(*testPeer, uint32){"aborted": aborted,
		"aborted in the first frame": firstFrame, "resumed": resumed} {
		t.Run(name, func(t *testing.T) {
			h := &recorder{credit: 2}
			runScript(t, Config{}, false, h, func(peer *testPeer) {
				r := peer.receiver()
				id := uint32(0)
				for range 20 {
					unseen(peer, id)
					unseen(peer, id+1)
					id += 2
					if f := next[*amqp.Flow](peer); f.LinkCredit.Or(0) == 0 {
						t.Errorf("got %s", show(f))
					}
					peer.skipFlows()
					if n := r.Credit(); n != 2 {
						t.Fatalf("credit %d after %d", n, id)
					}
				}
				h.wantCalls()
				peer.write(0, transfer(id), 'z')
				h.wantCalls(`delivered "z"`)
				// Credit that the handler has revoked is not restored.
				r.SetCredit(0, nil)
				unseen(peer, id+1)
				if n := r.Credit(); n != 0 {
					t.Errorf("got credit %d", n)
				}
			})
		})
	}
}

func TestLargeIncomingMessagesArriveIntactAndAreCharged(t *testing.T) {
	for _, size := range []int{minSliceSize - 1, minSliceSize, 60000, 300000, 3 << 20} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			h := &recorder{credit: 100, hold: true}
			b := NewBudget(1 << 30)
			payload := bytes.Repeat([]byte("0123456789abcdef"), size/16+1)[:size]
			runScript(t, Config{Budget: b}, false, h, func(peer *testPeer) {
				peer.receiver()
				for round := range uint32(3) {
					for at := 0; at < size; at += 60000 {
						tr := &amqp.Transfer{More: at+60000 < size}
						if at == 0 {
							tr = transfer(round)
							tr.More = size > 60000
						}
						peer.write(0, tr, payload[at:min(at+60000, size)]...)
						peer.skip()
					}
				}
				h.clearCalls()
				if len(h.held) != 3 {
					t.Fatalf("%d deliveries", len(h.held))
				}
				for _, m := range h.held {
					if !bytes.Equal(m.Bytes(), payload) {
						t.Error("payload differs")
					}
				}
				if used := b.Used(); used < 3*int64(size) || used > 4*3*int64(size) {
					t.Errorf("%d bytes counted for 3 of %d", used, size)
				}
			})
			if used := b.Used(); used != 0 {
				t.Errorf("%d bytes left in the budget", used)
			}
		})
	}
}

// fragments reads all frames of one delivery.
func (peer *testPeer) fragments() (payload []byte, frames int) {
	peer.t.Helper()
	for {
		f := peer.next()
		tr, ok := f.body.(*amqp.Transfer)
		if !ok {
			peer.t.Fatalf("got %s", show(f.body))
		}
		frames++
		payload = append(payload, f.payload...)
		if !tr.More {
			return payload, frames
		}
	}
}

func TestOutgoingMessagesAreSplitToFitThePeersFrames(t *testing.T) {
	for _, maxFrame := range []uint32{512, 1000, 20000, amqp.DefaultMaxFrameSize} {
		t.Run(fmt.Sprint(maxFrame), func(t *testing.T) {
			h := &recorder{}
			b := NewBudget(1 << 30)
			runScript(t, Config{Budget: b}, false, h, func(peer *testPeer) {
				peer.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: maxFrame, ChannelMax: 65535})
				peer.begin(0)
				peer.attachAs(amqp.RoleReceiver, 0, "l")
				peer.write(0, credits(0, 0, 100))
				h.clearCalls()
				peer.max = min(maxFrame, maxOutFrameSize) // makes the test's decoder reject larger frames
				for _, size := range []int{0, 1, 400, 470, 480, 490, 500, 512, 8191, 8192, 65536, 200000} {
					prefix := bytes.Repeat([]byte("p"), min(size, 30))
					tail := bytes.Repeat([]byte("0123456789"), size/10+1)[:size-len(prefix)]
					want := string(prefix) + string(tail)
					m := NewMessage(append([]byte("not sent"), tail...), b)
					if _, err := h.snd[0].Send(&Outgoing{Prefix: prefix, Message: m, Tail: m.Bytes()[8:], Settled: true}, nil); err != nil {
						t.Fatal(err)
					}
					m.Release()
					got, frames := peer.fragments()
					if string(got) != want {
						t.Errorf("%d bytes: payload differs (%d bytes in %d frames)", size, len(got), frames)
					}
					if least := size / int(peer.max); frames < least || frames > 2+size/(int(peer.max)-100) {
						t.Errorf("%d bytes in %d frames", size, frames)
					}
				}
			})
			if used := b.Used(); used != 0 {
				t.Errorf("%d bytes left in the budget", used)
			}
		})
	}
}

// Copied payload is charged while it is queued and released once it is written, since the receiver may never settle.
func TestCopiesLiveUntilTheyAreWritten(t *testing.T) {
	for _, size := range []int{100, maxInlinePayload, 100_000} {
		b := NewBudget(1 << 30)
		h := &recorder{}
		runScript(t, Config{Budget: b}, false, h, func(peer *testPeer) {
			s := peer.blockedSender(100)
			m := NewBorrowedMessage(make([]byte, 10), new(testOwner))
			for range 5 {
				if _, err := s.Send(&Outgoing{Prefix: make([]byte, size), Message: m, Tail: m.Bytes()}, nil); err != nil {
					t.Fatal(err)
				}
				if _, err := s.Send(&Outgoing{Prefix: make([]byte, 10), Tail: make([]byte, size)}, nil); err != nil {
					t.Fatal(err)
				}
			}
			m.Release()
			if used := b.Used(); used < int64(10*size) || used > int64(20*size)+5120 {
				t.Errorf("%d bytes counted for 10 of %d", used, size)
			}
			peer.window(0, 1000)
			peer.skip()
			if used := b.Used(); used != 0 {
				t.Errorf("%d bytes still charged after writing", used)
			}
			if _, out := h.sessions[0].Unsettled(); out != 10 {
				t.Errorf("%d unsettled", out)
			}
		})
	}
}

// An incomplete delivery does not retain a state whose decoded size is 40 times its encoding.
func TestG07OversizedStatesAreDiscarded(t *testing.T) {
	h := &recorder{credit: 10}
	var states []amqp.DeliveryState
	h.onDelivered = func(_ *Receiver, d *Delivery) { states = append(states, d.State) }
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		r := peer.receiver()
		small := amqp.Modified{MessageAnnotations: map[amqp.Symbol]any{"x": "y"}}
		large := amqp.Modified{MessageAnnotations: inflating(10_000)}
		for i, say := range []func(tr *amqp.Transfer){
			func(tr *amqp.Transfer) { tr.State = small; peer.write(0, tr) },
			func(tr *amqp.Transfer) { tr.State = large; peer.write(0, tr) },
			func(tr *amqp.Transfer) { peer.write(0, tr); peer.write(0, &amqp.Transfer{State: large, More: true}) },
			func(tr *amqp.Transfer) {
				peer.write(0, tr)
				peer.write(0, &amqp.Disposition{First: 3, Last: 3, State: large})
			},
			func(tr *amqp.Transfer) {
				peer.write(0, tr)
				peer.write(0, &amqp.Disposition{First: 4, Last: 4, State: small})
			},
		} {
			tr := transfer(uint32(i))
			tr.More = true
			say(tr)
			synctest.Wait()
			peer.c.mu.Lock()
			if r.cur.state != nil && amqp.StateFootprint(r.cur.state) > maxStateFootprint {
				t.Errorf("delivery %d retains an oversized state", i)
			}
			peer.c.mu.Unlock()
			peer.write(0, &amqp.Transfer{})
		}
		synctest.Wait()
		if want := []amqp.DeliveryState{small, nil, nil, nil, small}; !reflect.DeepEqual(states, want) {
			t.Errorf("got %v", states)
		}
	})
}

func TestLinksAreInterleaved(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: 1024, ChannelMax: 1})
		peer.begin(0)
		peer.attachAs(amqp.RoleReceiver, 0, "large")
		peer.attachAs(amqp.RoleReceiver, 1, "small")
		f := credits(0, 0, 10)
		f.IncomingWindow = 0
		peer.write(0, f)
		f = credits(1, 0, 10)
		f.IncomingWindow = 0
		peer.write(0, f)
		h.clearCalls()
		large, small := h.snd[0], h.snd[1]
		peer.send(large, strings.Repeat("x", 100000), true)
		for range 3 {
			peer.send(small, "y", true)
		}
		peer.write(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 1000})
		var order string
		for len(order) < 6 {
			tr := next[*amqp.Transfer](peer)
			order += string("ls"[tr.Handle])
		}
		if order != "lslsls" {
			t.Errorf("got frame order %s, want lslsls", order)
		}
	})
}

func TestCancelDropsAQueuedDeliveryAndAbortsAStartedOne(t *testing.T) {
	h := &recorder{}
	b := NewBudget(1 << 30)
	runScript(t, Config{Budget: b}, false, h, func(peer *testPeer) {
		peer.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: 1024, ChannelMax: 1})
		peer.begin(0)
		peer.attachAs(amqp.RoleReceiver, 0, "l")
		f := credits(0, 0, 10)
		f.IncomingWindow = 2
		peer.write(0, f)
		h.clearCalls()
		s := h.snd[0]
		begun := peer.send(s, strings.Repeat("x", 10000), false)
		waiting := peer.send(s, strings.Repeat("y", 10000), false)
		peer.send(s, "z", false)
		next[*amqp.Transfer](peer)
		next[*amqp.Transfer](peer)
		peer.wantIdle()
		if !s.Abort(waiting) || s.Abort(waiting) || !s.Abort(begun) || s.Abort(begun) {
			t.Error("abort")
		}
		h.wantCalls("outcome "+strings.Repeat("y", 10000)+" <nil> final true lost true sent false",
			"outcome "+strings.Repeat("x", 10000)+" <nil> final true lost true sent true")
		peer.write(0, &amqp.Flow{NextIncomingID: some(2), IncomingWindow: 10})
		peer.want(0, &amqp.Transfer{Aborted: true})
		peer.wantTransfer(1, "z")
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 5, Settled: true, State: amqp.Accepted{}})
		h.wantCalls("outcome z amqp.Accepted final true lost false sent true")
		if n := s.Credit(); n != 8 {
			t.Errorf("got credit %d", n)
		}
		if st := peer.c.Stats(); st.Queued != 0 || st.QueuedBytes != 0 {
			t.Errorf("queued %d, %d bytes", st.Queued, st.QueuedBytes)
		}
	})
	if b.Used() != 0 {
		t.Errorf("%d bytes left", b.Used())
	}
}

func TestAbortGivesAnUnsettledDeliveryAnOutcome(t *testing.T) {
	h := &recorder{}
	budget := NewBudget(1 << 30)
	runScript(t, Config{Budget: budget}, false, h, func(peer *testPeer) {
		peer.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: 1024, ChannelMax: 1})
		peer.begin(0)
		peer.attachAs(amqp.RoleReceiver, 0, "l")
		oneFrame := credits(0, 0, 10)
		oneFrame.IncomingWindow = 1
		peer.write(0, oneFrame)
		h.clearCalls()
		s := h.snd[0]
		long := strings.Repeat("x", 2000)
		begun := peer.send(s, long, false)
		waiting := peer.send(s, "waiting", false)
		kept := peer.send(s, "kept", false)
		next[*amqp.Transfer](peer)

		for _, ref := range []SendRef{waiting, begun} {
			if !s.Abort(ref) || s.Abort(ref) {
				t.Error("Abort must succeed exactly once")
			}
		}
		h.wantCalls("outcome waiting <nil> final true lost true sent false", "outcome "+long+" <nil> final true lost true sent true")
		if !h.outcomes[0].Aborted || !h.outcomes[1].Aborted {
			t.Error("the outcomes do not say that the deliveries were aborted")
		}

		peer.write(0, &amqp.Flow{NextIncomingID: some(1), IncomingWindow: 10})
		peer.want(0, &amqp.Transfer{Aborted: true})
		peer.wantTransfer(1, "kept")
		if s.Abort(kept) {
			t.Error("a written delivery was aborted")
		}
		h.wantCalls()
	})
	if budget.Used() != 0 {
		t.Errorf("%d bytes left", budget.Used())
	}
}

func TestEveryUnsettledSendGetsOneFinalOutcome(t *testing.T) {
	ends := map[string]func(peer *testPeer){
		"peer detaches": func(peer *testPeer) { peer.write(0, &amqp.Detach{Handle: 0}) },
		"peer ends":     func(peer *testPeer) { peer.write(0, &amqp.End{}) },
		"peer closes":   func(peer *testPeer) { peer.write(0, &amqp.Close{}) },
		"socket drops":  func(peer *testPeer) { _ = peer.nc.Close() },
		"mistake":       func(peer *testPeer) { peer.write(0, &amqp.Transfer{Handle: 77}) },
		"local detach": func(peer *testPeer) {
			peer.h.snd[0].Detach(true, nil)
			peer.h.wantCalls()
			peer.write(0, &amqp.Detach{Handle: 0, Closed: true})
		},
		"local forced detach": func(peer *testPeer) {
			if !peer.h.snd[0].ForceDetach(amqp.Errorf(amqp.ErrCondStolen, "")) || peer.h.snd[0].ForceDetach(nil) {
				t.Error("ForceDetach must return true exactly once")
			}
			synctest.Wait() // the handler is notified before the peer responds, and the response changes nothing
			peer.h.mu.Lock()
			if len(peer.h.calls) != 5 {
				t.Errorf("calls %q", peer.h.calls)
			}
			peer.h.mu.Unlock()
			peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Settled: true, State: amqp.Accepted{}})
			peer.write(0, &amqp.Detach{Handle: 0, Closed: true})
		},
		"local end": func(peer *testPeer) {
			peer.h.sessions[0].End(nil)
			peer.h.wantCalls()
			peer.write(0, &amqp.End{})
		},
		"local close": func(peer *testPeer) {
			peer.c.Close(nil)
			peer.write(0, &amqp.Close{})
		},
	}
	for name, end := range ends {
		t.Run(name, func(t *testing.T) {
			h := &recorder{}
			b := NewBudget(1 << 30)
			runScript(t, Config{Budget: b}, false, h, func(peer *testPeer) {
				peer.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: 512, ChannelMax: 1})
				peer.begin(0)
				peer.attachAs(amqp.RoleReceiver, 0, "l")
				f := credits(0, 0, 10)
				f.IncomingWindow = 3
				peer.write(0, f)
				h.clearCalls()
				s := h.snd[0]
				peer.send(s, "sent", false)
				peer.send(s, "settled", true)
				m := NewMessage(bytes.Repeat([]byte("x"), 5000), b)
				for _, name := range []string{"begun", "waiting"} {
					if _, err := s.Send(&Outgoing{Message: m, Tail: m.Bytes(), Cookie: name}, nil); err != nil {
						t.Fatal(err)
					}
				}
				peer.send(s, "waiting settled", true)
				m.Release()
				synctest.Wait()
				end(peer)
				synctest.Wait()
				peer.h.mu.Lock()
				calls := peer.h.calls
				peer.h.mu.Unlock()
				if len(calls) < 5 || !strings.HasPrefix(calls[4], "detached l") {
					t.Errorf("calls %q", calls)
				}
				peer.h.calls = calls[:min(4, len(calls))]
				peer.h.wantCalls(
					"outcome sent <nil> final true lost true sent true",
					"outcome begun <nil> final true lost true sent true",
					"outcome waiting <nil> final true lost true sent false",
					"dropped 1",
				)
				if _, err := s.Send(&Outgoing{}, nil); err != ErrClosed {
					t.Errorf("send: %v", err)
				}
				if b.Used() != 0 {
					t.Errorf("%d bytes in the budget", b.Used())
				}
			})
		})
	}
}

func TestSettlementsGoOutBeforeTheDetach(t *testing.T) {
	// go-amqp ends the session when a disposition follows the detach of its link.
	h := &recorder{credit: 10}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		r := peer.receiver()
		peer.write(0, transfer(0), 'x')
		peer.write(0, transfer(1), 'x')
		h.clearCalls()
		var b Batch
		r.Settle(h.refs[0], amqp.Accepted{}, &b)
		r.Detach(true, amqp.Errorf(amqp.ErrCondDetachForced, "moved"))
		b.Flush()
		peer.want(0, &amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 0, Settled: true, State: amqp.Accepted{}})
		peer.want(0, &amqp.Detach{Closed: true, Error: amqp.Errorf(amqp.ErrCondDetachForced, "moved")})
		if r.Settle(h.refs[1], amqp.Accepted{}, nil) {
			t.Error("Settle after the detach returned true")
		}
		peer.write(0, &amqp.Detach{Closed: true})
		h.wantCalls("detached l closed true err - response true lost false")
		peer.wantIdle()
	})
}

func TestOnlyMixedModeLetsTheSenderChooseToPresettle(t *testing.T) {
	for mode, want := range map[amqp.SenderSettleMode][2]bool{
		amqp.SenderSettled:   {true, true},
		amqp.SenderUnsettled: {false, false},
		amqp.SenderMixed:     {false, true},
	} {
		h := &recorder{}
		runScript(t, Config{}, false, h, func(peer *testPeer) {
			peer.helloSession()
			a := attach(amqp.RoleReceiver, 0, "l")
			a.SndSettleMode = mode
			peer.write(0, a)
			if a := next[*amqp.Attach](peer); a.SndSettleMode != mode {
				t.Errorf("got %s", show(a))
			}
			peer.write(0, credits(0, 0, 10))
			h.clearCalls()
			for i, requested := range []bool{false, true} {
				peer.send(h.snd[0], "x", requested)
				if tr := next[*amqp.Transfer](peer); tr.Settled.Or(false) != want[i] {
					t.Errorf("mode %d, requested settled %v: got %s", mode, requested, show(tr))
				}
			}
		})
	}
}

func TestSendEnforcesTagLengthAndMaxMessageSize(t *testing.T) {
	h := &recorder{}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		a := attach(amqp.RoleReceiver, 0, "l")
		a.MaxMessageSize = 10
		peer.write(0, a)
		next[*amqp.Attach](peer)
		peer.write(0, credits(0, 0, 10))
		h.clearCalls()
		s := h.snd[0]
		if _, err := s.Send(&Outgoing{Prefix: make([]byte, 11)}, nil); err != ErrTooLarge {
			t.Errorf("got %v", err)
		}
		if _, err := s.Send(&Outgoing{Tag: make([]byte, 33)}, nil); err != ErrInvalidTag {
			t.Errorf("got %v", err)
		}
		tag := []byte("0123456789abcdef0123456789abcdef")
		if _, err := s.Send(&Outgoing{Prefix: make([]byte, 10), Tag: tag, Format: 7}, nil); err != nil {
			t.Errorf("got %v", err)
		}
		if tr := next[*amqp.Transfer](peer); string(tr.DeliveryTag) != string(tag) || tr.MessageFormat != some(7) {
			t.Errorf("got %s", show(tr))
		}
	})
}

// An idle connection frees its caches even if its reads were always small.
func TestIdleConnectionOfSmallReadsHoldsLittle(t *testing.T) {
	h := &recorder{credit: 1000}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		r := peer.receiver()
		peer.attachAs(amqp.RoleReceiver, 1, "out")
		peer.write(0, credits(1, 0, 500))
		synctest.Wait()
		for i := range uint32(500) {
			peer.write(0, transfer(i), 'x')
			if _, err := h.snd[0].Send(&Outgoing{Prefix: []byte("x")}, nil); err != nil {
				t.Fatal(err)
			}
		}
		synctest.Wait()
		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, Last: 499, Settled: true})
		for _, ref := range h.refs {
			r.Settle(ref, amqp.Accepted{}, nil)
		}
		synctest.Wait()
		c := peer.c
		if in, out := len(c.records.freeIn.items), len(c.records.freeOut.items); in != 500 || out != 500 {
			t.Errorf("busy: %d and %d records", in, out)
		}
		for range 2 * trimInterval {
			peer.writeBytes(amqp.AppendHeartbeat(nil))
			synctest.Wait()
		}
		if in, out, heads := cap(c.records.freeIn.items), cap(c.records.freeOut.items), cap(c.records.freePrefixes.items); in > 0 || out > 0 || heads > 0 {
			t.Errorf("idle: caches have capacity for %d, %d and %d records", in, out, heads)
		}
		if n := cap(c.events) + cap(c.rd.handling); n > 64 {
			t.Errorf("idle: capacity for %d events", n)
		}
	})
}

func TestIdleConnectionHoldsLittle(t *testing.T) {
	h := &recorder{credit: 1000}
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		r := peer.receiver()
		var b []byte
		for i := range uint32(500) {
			b = append(b, frameBytes(0, transfer(i), make([]byte, 500))...)
		}
		peer.writeBytes(b)
		h.clearCalls()
		for _, ref := range h.refs {
			r.Settle(ref, amqp.Accepted{}, nil)
		}
		synctest.Wait()
		if n := len(peer.c.rd.chunk.b); n != largeChunk {
			t.Errorf("busy: chunk of %d bytes", n)
		}
		for range 20 {
			peer.writeBytes(amqp.AppendHeartbeat(nil))
			synctest.Wait()
		}
		if n := len(peer.c.rd.chunk.b); n != smallChunk {
			t.Errorf("idle: chunk of %d bytes", n)
		}
		if n, m := cap(peer.c.events)+cap(peer.c.rd.handling), len(peer.c.records.freeIn.items); n > 64 || m > 0 {
			t.Errorf("idle: capacity for %d events, %d records", n, m)
		}
		peer.write(0, transfer(500), make([]byte, 10_000)...)
		synctest.Wait()
		if len(h.delivered) != 501 || len(h.delivered[500]) != 10_000 {
			t.Errorf("%d deliveries", len(h.delivered))
		}
	})
}

// A message that references its read buffer is charged for the whole chunk, but each chunk is charged only once.
func TestMessagesAreChargedForTheirChunks(t *testing.T) {
	for _, maxFrame := range []uint32{64 << 10, 1 << 20} {
		h := &recorder{credit: 100, hold: true}
		b := NewBudget(1 << 30)
		runScript(t, Config{Budget: b, MaxFrameSize: maxFrame}, false, h, func(peer *testPeer) {
			peer.receiver()
			if maxFrame > largeChunk { // the chunk grows for a large frame
				peer.write(0, transfer(0), make([]byte, 900_000)...)
				peer.skip()
			}
			for i := range uint32(10) {
				peer.write(0, transfer(i+1), make([]byte, minSliceSize+100)...)
				peer.skip()
			}
			retained := map[*chunk]bool{}
			used, payload := int64(0), int64(0)
			for _, m := range h.held {
				payload += int64(len(m.data))
				switch {
				case m.chunk == nil:
					used += int64(cap(m.buf))
				case !retained[m.chunk]:
					retained[m.chunk] = true
					used += int64(len(m.chunk.b))
				}
			}
			if b.Used() != used || used < payload || used > 4*payload {
				t.Errorf("%d bytes charged, %d retained for %d of payload", b.Used(), used, payload)
			}
			for _, m := range h.held {
				m.Release()
			}
			h.held = nil
			if b.Used() != 0 {
				t.Errorf("%d bytes left", b.Used())
			}
		})
	}
}
