package endpoint

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// newPeer starts a second connection in the same bubble. The caller must call end.
func (peer *testPeer) newPeer(cfg Config, h *recorder) (other *testPeer, end func()) {
	ours, theirs := net.Pipe()
	other = &testPeer{t: peer.t, nc: theirs, h: h, ran: make(chan error, 1), max: 1 << 20}
	cfg.ContainerID = "us"
	other.c = Accept(ours, cfg, h)
	h.t, h.peer = peer.t, other
	go func() { other.ran <- other.c.Run(context.Background()) }()
	go other.read()
	return other, func() {
		_ = theirs.Close()
		if other.gate != nil {
			close(other.gate)
		}
		synctest.Wait()
	}
}

// state returns the buffered and received bytes of r's current Stream, and the session's number of lagging Streams.
func (peer *testPeer) state(r *Receiver) (held, size int64, over int32) {
	synctest.Wait()
	peer.c.mu.Lock()
	defer peer.c.mu.Unlock()
	if st := r.cur.stream; st != nil {
		held, size = st.bufferedBytes(), st.size
	}
	return held, size, r.session.lagging.Load()
}

// relay returns a handler that forwards each message or Stream to the senders returned by to.
func relay(to func() []*Sender) *recorder {
	h := &recorder{credit: 10}
	h.onDelivered = func(r *Receiver, d *Delivery) {
		for i, s := range to() {
			o := Outgoing{Message: d.Message, Tail: d.Message.Bytes(), Cookie: i}
			if d.Stream != nil {
				o.Tap = d.Stream.Tap(0, 0)
			}
			if _, err := s.Send(&o, r.Conn().Batch()); err != nil && o.Tap != nil {
				o.Tap.Close()
			}
		}
	}
	h.onStreamEnded = func(r *Receiver, _ *Stream, _ bool) { r.Grant(1, r.Conn().Batch()) }
	return h
}

// streaming runs f on a connection that relays messages from link 0 to link 1. maxFrame and window are the peer's
// max-frame-size and initial session window.
func streaming(t *testing.T, cfg Config, maxFrame, window uint32, f func(peer *testPeer, in *Receiver, out *Sender)) {
	t.Helper()
	if cfg.Budget == nil {
		cfg.Budget = NewBudget(1 << 30)
	}
	var h *recorder
	h = relay(func() []*Sender { return h.snd })
	runScript(t, cfg, false, h, func(peer *testPeer) {
		peer.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: maxFrame, ChannelMax: 65535})
		peer.begin(0)
		peer.attachAs(amqp.RoleSender, 0, "in")
		next[*amqp.Flow](peer)
		peer.attachAs(amqp.RoleReceiver, 1, "out")
		fl := credits(1, 0, 10)
		fl.IncomingWindow = window
		peer.write(0, fl)
		h.clearCalls()
		f(peer, h.rcv[0], h.snd[0])
	})
	if used := cfg.Budget.Used(); used != 0 {
		t.Errorf("%d bytes left in the budget", used)
	}
}

func firstTransfer(id uint32) *amqp.Transfer {
	tr := transfer(id)
	tr.More = true
	return tr
}

func TestStreamIsForwardedIncrementally(t *testing.T) {
	streaming(t, Config{StreamThreshold: 10}, 512, 1000, func(peer *testPeer, in *Receiver, out *Sender) {
		peer.write(0, firstTransfer(0), []byte("123456")...)
		peer.wantIdle()
		peer.write(0, &amqp.Transfer{More: true}, []byte("7890")...)
		peer.wantIdle() // not above the threshold yet
		peer.write(0, &amqp.Transfer{More: true}, []byte("abc")...)
		peer.h.wantCalls(`delivered "1234567890"`)
		first := firstTransfer(0)
		first.Handle, first.DeliveryTag = 0, []byte{0, 0, 0, 0}
		first.Handle = 1
		peer.want(0, first, []byte("1234567890abc")...)
		peer.write(0, &amqp.Transfer{More: true}, 'd')
		peer.want(0, &amqp.Transfer{Handle: 1, More: true}, 'd')
		peer.wantIdle()
		peer.write(0, &amqp.Transfer{More: true}) // an empty transfer is not forwarded
		peer.wantIdle()
		peer.h.wantCalls()
		peer.write(0, &amqp.Transfer{}, 'e')
		peer.want(0, &amqp.Transfer{Handle: 1}, 'e')
		peer.h.wantCalls("streamed 15 complete true")

		peer.write(0, &amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Accepted{}})
		peer.h.wantCalls("outcome 0 amqp.Accepted final true lost false sent true")
		in.Settle(peer.h.refs[0], amqp.Accepted{}, nil)
		peer.want(0, &amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Accepted{}})
		peer.wantIdle()
		if n, m := in.Credit(), out.Credit(); n != 10 || m != 9 {
			t.Errorf("credit %d and %d", n, m)
		}
		if st := peer.c.Stats(); st.Queued != 0 || st.QueuedBytes != 0 || st.UnsettledIn != 0 ||
			st.UnsettledOut != 0 || st.DeliveriesIn != 1 || st.DeliveriesOut != 1 {
			t.Errorf("%+v", st)
		}

		// Neither a small message nor one that crosses the threshold in its last frame becomes a Stream.
		peer.write(0, transfer(1), 'x')
		peer.write(0, firstTransfer(2), []byte("12345678")...)
		peer.write(0, &amqp.Transfer{}, []byte("9 and more")...)
		peer.h.wantCalls(`delivered "x"`, `delivered "123456789 and more"`)
	})
}

// The last frame is empty and arrives after all bytes have been forwarded.
func TestStreamEndsWithAnEmptyFrame(t *testing.T) {
	streaming(t, Config{StreamThreshold: 1}, 512, 1000, func(peer *testPeer, in *Receiver, out *Sender) {
		peer.write(0, firstTransfer(0), []byte("ab")...)
		if f := peer.next(); string(f.payload) != "ab" || !f.body.(*amqp.Transfer).More {
			t.Errorf("got %s %q", show(f.body), f.payload)
		}
		peer.write(0, &amqp.Transfer{})
		peer.want(0, &amqp.Transfer{Handle: 1})
		peer.wantIdle()
	})
}

// frameSplits returns several splits of an n-byte message into frames.
func frameSplits(n int) map[string][]int {
	all := map[string][]int{}
	for _, size := range []int{1, 7, 100, 450, 4000, 16 << 10, 40_000, 60_000} {
		if n/size > 400 {
			continue
		}
		var frames []int
		for left := n; left > 0; left -= size {
			frames = append(frames, min(left, size))
		}
		all[fmt.Sprintf("frames of %d", size)] = frames
	}
	mixed := []int{0, 1, 0}
	for left, i := n-1, 0; left > 0; i++ {
		k := min(left, []int{3, 20_000, 0, 100, 50_000, 1}[i%6])
		mixed = append(mixed, k)
		left -= k
	}
	all["mixed"] = append(mixed, 0)
	return all
}

func TestStreamArrivesIntactAtAnyFrameSize(t *testing.T) {
	testenv.Slow(t)
	for _, size := range []int{11, 399, 5000, 60_000, 600_000} {
		payload := make([]byte, size)
		for i := range payload {
			payload[i] = byte(i * 7 >> (i % 5))
		}
		for name, frames := range frameSplits(size) {
			for _, maxFrame := range []uint32{512, 1000, amqp.DefaultMaxFrameSize} {
				for _, threshold := range []int64{1, 10, 4096, 200_000} {
					if threshold > int64(size) || size > 200*int(maxFrame) {
						continue
					}
					t.Run(fmt.Sprintf("%d bytes, %s, out in %d, above %d", size, name, maxFrame, threshold), func(t *testing.T) {
						// In some cases the peer does not read at first, so that the writer falls behind.
						slow := maxFrame == 1000
						streaming(t, Config{StreamThreshold: threshold, SessionWindow: 5000},
							maxFrame, 5000, func(peer *testPeer, in *Receiver, out *Sender) {
								resume := func() {}
								if slow {
									resume = peer.pauseReading()
								}
								sent := 0
								for i, n := range frames {
									tr := &amqp.Transfer{More: i < len(frames)-1}
									if i == 0 {
										tr = transfer(0)
										tr.More = len(frames) > 1
									}
									peer.write(0, tr, payload[sent:sent+n]...)
									sent += n
								}
								synctest.Wait()
								resume()
								peer.skipFlows()
								var got []byte
								for {
									f := peer.next()
									tr, ok := f.body.(*amqp.Transfer)
									if !ok {
										continue
									}
									got = append(got, f.payload...)
									if !tr.More {
										break
									}
								}
								if !bytes.Equal(got, payload) {
									t.Errorf("payload differs: %d bytes", len(got))
								}
								if used := peer.c.cfg.Budget.Used(); used > 1<<17 { // allows for attaches and records
									t.Errorf("%d bytes in the budget after everything was written", used)
								}
							})
					})
				}
			}
		}
	}
}

// aborts lists the events that abort an incomplete message.
var aborts = map[string]func(peer *testPeer){
	"aborted":           func(peer *testPeer) { peer.write(0, &amqp.Transfer{Aborted: true}) },
	"aborted, and more": func(peer *testPeer) { peer.write(0, &amqp.Transfer{Aborted: true, More: true}, 'x') },
	"too large":         func(peer *testPeer) { peer.write(0, &amqp.Transfer{More: true}, make([]byte, 10_000)...) },
	"contradicts":       func(peer *testPeer) { peer.write(0, transfer(77), 'x') },
	"peer detaches":     func(peer *testPeer) { peer.write(0, &amqp.Detach{Handle: 0}) },
	"peer ends":         func(peer *testPeer) { peer.write(0, &amqp.End{}) },
	"peer closes":       func(peer *testPeer) { peer.write(0, &amqp.Close{}) },
	"socket drops":      func(peer *testPeer) { _ = peer.nc.Close() },
	"mistake":           func(peer *testPeer) { peer.write(0, &amqp.Flow{Handle: amqp.Some(uint32(77))}) },
	"no memory":         func(peer *testPeer) { peer.h.rcv[0].evictPartial() },
	"local detach":      func(peer *testPeer) { peer.h.rcv[0].Detach(true, nil) },
	"local end":         func(peer *testPeer) { peer.h.sessions[0].End(nil) },
	"local abort":       func(peer *testPeer) { peer.c.Abort() },
}

// A receiver gets an aborted transfer only if it has already received part of the message.
func TestAbortReachesOnlyReceiversThatGotPartOfTheStream(t *testing.T) {
	for name, abort := range aborts {
		for frames := 1; frames <= 4; frames++ { // frames received before the abort
			for window := range uint32(4) { // the receiver's session window
				t.Run(fmt.Sprintf("%s after %d, window %d", name, frames, window), func(t *testing.T) {
					b := NewBudget(1 << 30)
					cfg := Config{Budget: b, StreamThreshold: 5, MaxMessageSize: 10_000}
					out := &recorder{}
					in := relay(func() []*Sender { return out.snd })
					runScript(t, cfg, false, in, func(peer *testPeer) {
						peer.receiver()
						other, end := peer.newPeer(cfg, out)
						defer end()
						s := other.sender()
						fl := credits(0, 0, 10)
						fl.IncomingWindow = window
						other.write(0, fl)
						out.clearCalls()

						for i := range frames {
							tr := &amqp.Transfer{More: true}
							if i == 0 {
								tr = firstTransfer(0)
							}
							peer.write(0, tr, []byte("0123456789")...)
							synctest.Wait()
						}
						sent := min(uint32(frames), window)
						for range sent {
							if f := other.next(); !f.body.(*amqp.Transfer).More {
								t.Errorf("got %s", show(f.body))
							}
						}
						other.wantIdle()
						abort(peer)
						synctest.Wait()
						notified := false
						for _, call := range in.calls {
							notified = notified || call == fmt.Sprintf("streamed %d complete false", 10*frames)
							if strings.Contains(call, "complete true") {
								t.Errorf("got handler calls %q", in.calls)
							}
						}
						if !notified && name != "too large" {
							t.Errorf("got handler calls %q", in.calls)
						}
						if in, _ := in.sessions[0].Unsettled(); in != 0 {
							t.Errorf("%d unsettled", in)
						}
						out.wantCalls(fmt.Sprintf("outcome 0 <nil> final true lost true sent %v", sent > 0))
						fl.NextIncomingID, fl.IncomingWindow, fl.LinkCredit = some(sent), 100, some(10)
						other.write(0, fl)
						if sent > 0 {
							if frames := uint32(frames); frames == sent || window > sent {
								other.want(0, &amqp.Transfer{Aborted: true})
							} else {
								other.want(0, &amqp.Transfer{Aborted: true})
							}
						}
						// The next delivery is unaffected, and the credit is correct.
						out.clearCalls()
						other.send(s, "next", false)
						id := uint32(0)
						want := uint32(9)
						if sent > 0 {
							id, want = 1, 8
						}
						f := other.next()
						if tr := f.body.(*amqp.Transfer); tr.DeliveryID != some(id) || string(f.payload) != "next" {
							t.Errorf("got %s %q", show(f.body), f.payload)
						}
						if n := s.Credit(); n != want {
							t.Errorf("credit %d, want %d", n, want)
						}
						if st := other.c.Stats(); st.Queued != 0 || st.QueuedBytes != 0 {
							t.Errorf("queued %d, %d bytes", st.Queued, st.QueuedBytes)
						}
						other.wantIdle()
					})
					if b.Used() != 0 {
						t.Errorf("%d bytes left in the budget", b.Used())
					}
				})
			}
		}
	}
}

// The handler replenishes the credit of an aborted Stream, as for a complete one.
func TestCreditOfAbortedStreamsIsRestored(t *testing.T) {
	streaming(t, Config{StreamThreshold: 1}, 512, 1000, func(peer *testPeer, in *Receiver, out *Sender) {
		for i := range uint32(30) {
			peer.write(0, firstTransfer(i), []byte("abc")...)
			peer.write(0, &amqp.Transfer{Aborted: true})
			synctest.Wait()
			if n := in.Credit(); n != 10 {
				t.Fatalf("credit %d after %d", n, i+1)
			}
			f := credits(1, i+1, 10)
			f.NextIncomingID = some(2 * (i + 1))
			peer.write(0, f)
			synctest.Wait()
			if n := out.Credit(); n != 10 {
				t.Fatalf("credit out %d after %d", n, i+1)
			}
			peer.skip()
		}
	})
}

// A Stream continues for the remaining receiver when a lagging one leaves.
func TestStreamSurvivesLostReceiver(t *testing.T) {
	for name, leave := range map[string]func(peer *testPeer, s *Sender){
		"peer detaches": func(peer *testPeer, s *Sender) { peer.write(0, &amqp.Detach{Handle: 0, Closed: true}) },
		"peer ends":     func(peer *testPeer, s *Sender) { peer.write(0, &amqp.End{}) },
		"socket drops":  func(peer *testPeer, s *Sender) { _ = peer.nc.Close() },
		"local detach":  func(peer *testPeer, s *Sender) { s.Detach(true, nil) },
		"local end":     func(peer *testPeer, s *Sender) { s.Session().End(nil) },
	} {
		t.Run(name, func(t *testing.T) {
			cfg := Config{Budget: NewBudget(1 << 30), StreamThreshold: 5, MaxStreamLag: 20}
			outs := [2]*recorder{{}, {}}
			in := relay(func() []*Sender { return []*Sender{outs[0].snd[0], outs[1].snd[0]} })
			runScript(t, cfg, false, in, func(peer *testPeer) {
				peer.receiver()
				var others [2]*testPeer
				for i := range others {
					other, end := peer.newPeer(cfg, outs[i])
					defer end()
					other.sender()
					other.write(0, credits(0, 0, 10))
					outs[i].clearCalls()
					others[i] = other
				}
				// The first receiver accepts only one frame.
				others[0].write(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 1})
				peer.write(0, firstTransfer(0), []byte("one---")...)
				for _, o := range others {
					if f := o.next(); string(f.payload) != "one---" {
						t.Errorf("got %q", f.payload)
					}
				}
				peer.write(0, &amqp.Transfer{More: true}, []byte("two---------------------")...)
				if f := others[1].next(); string(f.payload) != "two---------------------" {
					t.Errorf("got %q", f.payload)
				}
				others[0].wantIdle()
				if n := in.sessions[0].lagging.Load(); n != 1 {
					t.Errorf("%d lagging streams", n)
				}
				leave(others[0], outs[0].snd[0])
				synctest.Wait()
				if n := in.sessions[0].lagging.Load(); n != 0 {
					t.Errorf("%d lagging streams", n)
				}
				peer.write(0, &amqp.Transfer{}, []byte("three")...)
				others[1].want(0, &amqp.Transfer{}, []byte("three")...)
				in.clearCalls()
			})
			if n := cfg.Budget.Used(); n != 0 {
				t.Errorf("%d bytes left in the budget", n)
			}
		})
	}
}

// The slowest Tap throttles the message's session, and no other session.
func TestSlowestTapThrottlesSession(t *testing.T) {
	cfg := Config{Budget: NewBudget(1 << 30), StreamThreshold: 100, MaxStreamLag: 1000,
		SessionWindow: 100, MaxFrameSize: 512, WindowBytes: 16 * 512}
	outs := [2]*recorder{{}, {}}
	in := relay(func() []*Sender { return []*Sender{outs[0].snd[0], outs[1].snd[0]} })
	runScript(t, cfg, false, in, func(peer *testPeer) {
		peer.hello(nil)
		if b := peer.begin(0); b.IncomingWindow != minWindow {
			t.Errorf("got window %d", b.IncomingWindow)
		}
		peer.begin(1)
		peer.attachAs(amqp.RoleSender, 0, "l")
		next[*amqp.Flow](peer)
		second := attach(amqp.RoleSender, 0, "other")
		peer.write(1, second)
		next[*amqp.Attach](peer)
		next[*amqp.Flow](peer)
		var others [2]*testPeer
		for i := range others {
			other, end := peer.newPeer(cfg, outs[i])
			defer end()
			other.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: 512, ChannelMax: 1})
			other.begin(0)
			other.attachAs(amqp.RoleReceiver, 0, "l")
			other.write(0, credits(0, 0, 10))
			outs[i].clearCalls()
			others[i] = other
		}
		others[0].write(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 1})

		frame := make([]byte, 400)
		peer.write(0, firstTransfer(0), frame...)
		for range minWindow - 1 {
			peer.write(0, &amqp.Transfer{More: true}, frame...)
		}
		synctest.Wait()
		others[0].next()
		others[0].wantIdle()
		for left := minWindow * len(frame); left > 0; {
			left -= len(others[1].next().payload)
		}
		peer.wantIdle() // the window is not renewed
		if used := cfg.Budget.Used(); used > 3*segmentSize+1<<16 {
			t.Errorf("%d bytes buffered", used)
		}
		// A flow sent for another reason does not renew it either.
		in.rcv[0].Grant(100, nil)
		if f := next[*amqp.Flow](peer); f.IncomingWindow != 0 || f.NextIncomingID != some(minWindow) {
			t.Errorf("got %s", show(f))
		}
		// The other session continues, and small messages widen its window to the maximum.
		in.onDelivered = nil
		last := uint32(0)
		for i := range uint32(400) {
			tr := transfer(i)
			tr.Settled = amqp.Some(true)
			peer.write(1, tr, 'x')
			in.rcv[1].Grant(1, nil)
			for {
				f, ok := peer.poll()
				if !ok {
					break
				}
				last = f.body.(*amqp.Flow).IncomingWindow
			}
		}
		if last != 100 {
			t.Errorf("window %d for small messages", last)
		}
		// The slow receiver catches up.
		others[0].write(0, &amqp.Flow{NextIncomingID: some(1), IncomingWindow: 13})
		for range 13 {
			others[0].next()
		}
		if f := next[*amqp.Flow](peer); f.IncomingWindow < minWindow || f.Handle.Set {
			t.Errorf("got %s", show(f))
		}
		peer.write(0, &amqp.Transfer{}, frame...)
		others[0].write(0, &amqp.Flow{NextIncomingID: some(14), IncomingWindow: 13})
		for next[*amqp.Transfer](others[0]).More {
		}
		others[0].wantIdle()
		peer.wantIdle()
		if n := len(others[1].next().payload); n != 400 {
			t.Errorf("%d bytes", n)
		}
		in.clearCalls()
	})
	if n := cfg.Budget.Used(); n != 0 {
		t.Errorf("%d bytes left in the budget", n)
	}
}

// The reader pauses if the peer has a large window left or ignores it.
func TestReaderPausesOnOverrun(t *testing.T) {
	cfg := Config{Budget: NewBudget(1 << 30), StreamThreshold: 100, MaxStreamLag: 1000,
		SessionWindow: 1000, MaxFrameSize: 512, WindowBytes: 16 * 512, IdleTimeout: 5 * time.Second}
	out := &recorder{}
	in := relay(func() []*Sender { return out.snd })
	runScript(t, cfg, false, in, func(peer *testPeer) {
		peer.receiver()
		other, end := peer.newPeer(Config{Budget: cfg.Budget, IdleTimeout: -1}, out)
		defer end()
		s := other.sender()
		fl := credits(0, 0, 10)
		fl.IncomingWindow = 1
		other.write(0, fl)
		out.clearCalls()
		frame := make([]byte, 400)
		go func() {
			var b []byte
			for i := range 200 {
				tr := &amqp.Transfer{More: i < 199}
				if i == 0 {
					tr = firstTransfer(0)
				}
				b = append(b, frameBytes(0, tr, frame)...)
			}
			_, _ = peer.nc.Write(b)
		}()
		held, _, _ := peer.state(in.rcv[0])
		if limit := int64(1000 + 2*16*512 + largeChunk); held > limit || held < 1000 {
			t.Errorf("%d bytes buffered, want 1000 to %d", held, limit)
		}
		time.Sleep(20 * time.Second) // a paused reader must not hit the idle timeout
		if len(in.calls) != 1 {
			t.Errorf("got %d handler calls, want 1", len(in.calls))
		}
		peer.skipFlows() // these carry no window
		// The writer still works while the reader is paused.
		in.rcv[0].Grant(100, nil)
		next[*amqp.Flow](peer)
		fl = credits(0, 0, 10)
		fl.NextIncomingID, fl.IncomingWindow = some(1), 1000
		other.write(0, fl)
		total := 0
		for {
			f := other.next()
			total += len(f.payload)
			if !f.body.(*amqp.Transfer).More {
				break
			}
		}
		if total != 200*len(frame) {
			t.Errorf("%d bytes were forwarded", total)
		}
		if n := s.FramesWritten(); n < 2 {
			t.Errorf("FramesWritten is %d, want at least 2", n)
		}
	})
	if n := cfg.Budget.Used(); n != 0 {
		t.Errorf("%d bytes left in the budget", n)
	}
}

// If the application never resolves a lagging Tap, the session ends, because a paused reader cannot notice a dead peer.
func TestPausedReaderTimesOut(t *testing.T) {
	streaming(t, Config{StreamThreshold: 100, MaxStreamLag: 1000}, 512, 1, func(peer *testPeer, in *Receiver, out *Sender) {
		go func() {
			b := frameBytes(0, firstTransfer(0), make([]byte, 1000))
			for range 100 {
				b = append(b, frameBytes(0, &amqp.Transfer{More: true}, make([]byte, 1000))...)
			}
			_, _ = peer.nc.Write(b)
			_ = peer.nc.Close()
		}()
		time.Sleep(defaultWriteTimeout - time.Second)
		if _, size, _ := peer.state(in); len(peer.h.calls) != 1 || size > 10_000 {
			t.Errorf("%d handler calls, %d bytes received", len(peer.h.calls), size)
		}
		peer.h.clearCalls()
		synctest.Sleep(2 * time.Second)
		if err := peer.wantRun(); !errors.Is(err, ErrDropped) {
			t.Errorf("Run: %v", err)
		}
		if n := len(peer.h.calls); n == 0 || peer.h.calls[0] != fmt.Sprintf("streamed %d complete false", in.session.transfers*1000) {
			t.Errorf("got handler calls %q", peer.h.calls)
		}
	})
}

// Cancelling a stalled delivery lifts the backpressure.
func TestCancelingAStalledTapLiftsTheBackpressure(t *testing.T) {
	for _, started := range []bool{false, true} {
		streaming(t, Config{StreamThreshold: 5, MaxStreamLag: 10}, 512, map[bool]uint32{false: 0, true: 1}[started],
			func(peer *testPeer, in *Receiver, out *Sender) {
				var ref SendRef
				var tap *Tap
				peer.h.onDelivered = func(r *Receiver, d *Delivery) {
					var err error
					tap = d.Stream.Tap(3, 0)
					if ref, err = out.Send(&Outgoing{Prefix: []byte("abc"), Tap: tap}, nil); err != nil {
						t.Error(err)
					}
				}
				peer.write(0, firstTransfer(0), []byte("0123456789")...)
				if started {
					if f := peer.next(); string(f.payload) != "abc3456789" {
						t.Errorf("got %q", f.payload)
					}
				}
				peer.write(0, &amqp.Transfer{More: true}, make([]byte, 50)...)
				if _, _, n := peer.state(in); n != 1 || tap.Lag() == 0 || tap.Done() || !in.session.Backpressured() {
					t.Errorf("%d lagging streams, lag %d", n, tap.Lag())
				}
				if !out.Abort(ref) || out.Abort(ref) {
					t.Error("cancel")
				}
				if held, _, n := peer.state(in); n != 0 || in.session.Backpressured() || tap.Lag() != 0 || !tap.Done() || held != 0 {
					t.Errorf("%d lagging streams, lag %d, %d bytes buffered without a Tap", n, tap.Lag(), held)
				}
				f := credits(1, 0, 10)
				f.NextIncomingID, f.IncomingWindow = some(uint32(out.FramesWritten())), 100
				peer.write(0, f)
				if started {
					peer.want(0, &amqp.Transfer{Handle: 1, Aborted: true})
				}
				peer.wantIdle()
				peer.h.clearCalls()
				// The remaining frames are discarded, and there is no further Outcome.
				peer.write(0, &amqp.Transfer{}, make([]byte, 1000)...)
				peer.h.wantCalls("streamed 1060 complete true")
				peer.wantIdle()
			})
	}
}

// The handler or the sender may settle a Stream before it is complete.
func TestStreamsAreSettledEarly(t *testing.T) {
	end := func(peer *testPeer, frames int) {
		for range frames {
			peer.write(0, &amqp.Transfer{More: true}, make([]byte, 300)...)
		}
		peer.write(0, &amqp.Transfer{}, 'z')
	}
	settings := Config{StreamThreshold: 5, Budget: NewBudget(1 << 30)}
	t.Run("refused", func(t *testing.T) {
		streaming(t, settings, 512, 100, func(peer *testPeer, in *Receiver, out *Sender) {
			peer.h.onDelivered = func(r *Receiver, d *Delivery) { r.Settle(d.Ref, amqp.Rejected{}, r.Conn().Batch()) }
			peer.write(0, firstTransfer(0), []byte("0123456789")...)
			peer.want(0, &amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Rejected{}})
			end(peer, 20)
			peer.h.wantCalls(`delivered "0123456789"`, "streamed 6011 complete true")
			if in.Settle(peer.h.refs[0], amqp.Accepted{}, nil) {
				t.Error("settled twice")
			}
			peer.wantIdle()
		})
	})
	t.Run("sender settles", func(t *testing.T) {
		streaming(t, settings, 512, 100, func(peer *testPeer, in *Receiver, out *Sender) {
			peer.write(0, firstTransfer(0), []byte("0123456789")...)
			peer.write(0, &amqp.Disposition{Role: amqp.RoleSender, Settled: true})
			peer.h.wantCalls(`delivered "0123456789"`, "sender state <nil> settled true")
			end(peer, 2)
			peer.h.wantCalls("streamed 611 complete true")
			if in.Settle(peer.h.refs[0], amqp.Accepted{}, nil) {
				t.Error("settled twice")
			}
			peer.skip()
		})
	})
	t.Run("a frame settles", func(t *testing.T) {
		streaming(t, settings, 512, 100, func(peer *testPeer, in *Receiver, out *Sender) {
			peer.write(0, firstTransfer(0), []byte("0123456789")...)
			peer.write(0, &amqp.Transfer{More: true, Settled: amqp.Some(true)}, 'x')
			peer.h.wantCalls(`delivered "0123456789"`, "sender state <nil> settled true")
			end(peer, 2)
			peer.h.wantCalls("streamed 612 complete true")
			peer.skip()
		})
	})
	t.Run("mode second", func(t *testing.T) {
		h := &recorder{}
		h.onAttached = func(l Link) {
			a := l.AttachResponse()
			a.RcvSettleMode = amqp.ReceiverSecond
			l.(*Receiver).Accept(a, 10)
		}
		runScript(t, settings, false, h, func(peer *testPeer) {
			peer.helloSession()
			peer.attachAs(amqp.RoleSender, 0, "l")
			next[*amqp.Flow](peer)
			peer.write(0, firstTransfer(0), []byte("0123456789")...)
			synctest.Wait()
			h.rcv[0].Settle(h.refs[0], amqp.Rejected{}, nil)
			peer.want(0, &amqp.Disposition{Role: amqp.RoleReceiver, State: amqp.Rejected{}})
			h.clearCalls()
			end(peer, 1)
			h.wantCalls("streamed 311 complete true")
			peer.write(0, &amqp.Disposition{Role: amqp.RoleSender, Settled: true})
			h.wantCalls("sender state <nil> settled true")
			// The reverse order: the sender settles while the Stream is incomplete.
			peer.write(0, firstTransfer(1), []byte("0123456789")...)
			synctest.Wait()
			h.rcv[0].Settle(h.refs[1], amqp.Rejected{}, nil)
			peer.write(0, &amqp.Disposition{Role: amqp.RoleSender, First: 1, Last: 1, Settled: true})
			end(peer, 1)
			h.wantCalls(`delivered "0123456789"`, "sender state <nil> settled true", "streamed 311 complete true")
			if in, _ := h.sessions[0].Unsettled(); in != 0 {
				t.Errorf("%d unsettled", in)
			}
		})
	})
	if n := settings.Budget.Used(); n != 0 {
		t.Errorf("%d bytes left in the budget", n)
	}
}

// A Stream that outgrows one receiver's max-message-size is aborted only for that receiver.
func TestStreamIsAbortedOnlyForReceiversWhoseLimitItExceeds(t *testing.T) {
	var h *recorder
	h = relay(func() []*Sender { return h.snd })
	b := NewBudget(1 << 30)
	runScript(t, Config{StreamThreshold: 5, Budget: b}, false, h, func(peer *testPeer) {
		peer.helloSession()
		peer.attachAs(amqp.RoleSender, 0, "in")
		next[*amqp.Flow](peer)
		for i, limit := range []uint64{9, 20, 30, 31, 0} {
			a := attach(amqp.RoleReceiver, uint32(i+1), fmt.Sprint(limit))
			a.MaxMessageSize = limit
			peer.write(0, a)
			next[*amqp.Attach](peer)
			if limit == 20 {
				f := credits(uint32(i+1), 0, 10) // a zero grant before the real one
				f.LinkCredit = some(0)
				peer.write(0, f)
			}
			peer.write(0, credits(uint32(i+1), 0, 10))
		}
		h.clearCalls()
		peer.write(0, firstTransfer(0), []byte("0123456789")...)
		h.wantCalls(`delivered "0123456789"`) // Send to the first receiver returns ErrTooLarge
		for range 4 {
			next[*amqp.Transfer](peer)
		}
		peer.write(0, &amqp.Transfer{More: true}, []byte("0123456789")...)
		for range 4 {
			next[*amqp.Transfer](peer)
		}
		peer.write(0, &amqp.Transfer{More: true}, []byte("0123456789")...)
		h.wantCalls("outcome 1 amqp.Rejected final true lost true sent true")
		aborted := 0
		for range 4 {
			if next[*amqp.Transfer](peer).Aborted {
				aborted++
			}
		}
		peer.write(0, &amqp.Transfer{}, []byte("!!")...)
		h.wantCalls("streamed 32 complete true", "outcome 2 amqp.Rejected final true lost true sent true",
			"outcome 3 amqp.Rejected final true lost true sent true")
		for range 3 {
			if next[*amqp.Transfer](peer).Aborted {
				aborted++
			}
		}
		if aborted != 3 {
			t.Errorf("%d aborted", aborted)
		}
		peer.wantIdle()
	})
	if b.Used() != 0 {
		t.Errorf("%d bytes left in the budget", b.Used())
	}
}

// An oversized message fails as soon as it crosses the limit.
func TestStreamFailsAsSoonAsItExceedsMaxMessageSize(t *testing.T) {
	streaming(t, Config{StreamThreshold: 5, MaxMessageSize: 20}, 512, 100, func(peer *testPeer, in *Receiver, out *Sender) {
		peer.write(0, firstTransfer(0), []byte("0123456789")...)
		next[*amqp.Transfer](peer)
		peer.write(0, &amqp.Transfer{More: true}, []byte("0123456789")...)
		next[*amqp.Transfer](peer)
		peer.h.clearCalls()
		peer.write(0, &amqp.Transfer{More: true}, 'x')
		seen := map[string]bool{}
		for range 2 {
			switch p := peer.next().body.(type) {
			case *amqp.Detach:
				seen[condition(p.Error)] = true
			case *amqp.Transfer:
				seen["aborted"] = p.Aborted
			}
		}
		if !seen[string(amqp.ErrCondMessageSizeExceeded)] || !seen["aborted"] {
			t.Errorf("got %v", seen)
		}
		peer.h.wantCalls("streamed 20 complete false",
			"detached in closed false err amqp:link:message-size-exceeded response false lost true",
			"outcome 0 <nil> final true lost true sent true")
	})
}

// An unsent Tap retains the bytes from its position, where further Taps can start.
func TestUnsentTapRetainsTheBytesFromItsPosition(t *testing.T) {
	streaming(t, Config{StreamThreshold: 5, MaxStreamLag: 1000}, 512, 100, func(peer *testPeer, in *Receiver, out *Sender) {
		var retained, gone *Tap
		var st *Stream
		peer.h.onDelivered = func(r *Receiver, d *Delivery) {
			st = d.Stream
			st.SetData("x")
			gone = st.Tap(0, 0)
			retained = st.Tap(6, 10)
			if st.Tap(11, 0) != nil {
				t.Error("Tap beyond the received bytes is not nil")
			}
		}
		peer.write(0, firstTransfer(0), []byte("0123456789")...)
		peer.write(0, &amqp.Transfer{More: true}, []byte("abcdefghij")...)
		synctest.Wait()
		if n := in.session.lagging.Load(); n != 1 || st.Data() != "x" || st.Receiver() != in {
			t.Errorf("%d lagging streams", n)
		}
		gone.Close()
		gone.Close()
		if _, err := out.Send(&Outgoing{Tap: gone}, nil); !errors.Is(err, ErrAborted) {
			t.Errorf("a closed tap: %v", err)
		}
		if n := in.session.lagging.Load(); n != 1 {
			t.Errorf("%d lagging streams", n)
		}
		again := st.Tap(6, 100)
		if _, err := out.Send(&Outgoing{Tap: retained, Settled: true}, nil); err != nil {
			t.Error(err)
		}
		if f := peer.next(); string(f.payload) != "6789abcdefghij" {
			t.Errorf("got %q", f.payload)
		}
		if _, err := out.Send(&Outgoing{Tap: again, Settled: true}, nil); err != nil {
			t.Error(err)
		}
		retained.Close() // no effect: the engine owns it
		peer.write(0, &amqp.Transfer{}, 'k')
		if f := peer.next(); string(f.payload) != "k" {
			t.Errorf("got %q", f.payload)
		}
		if f := peer.next(); string(f.payload) != "6789abcdefghijk" {
			t.Errorf("got %q", f.payload)
		}
		synctest.Wait()
		if st.Tap(0, 0) != nil || st.Tap(21, 0) != nil {
			t.Error("Tap of released bytes is not nil")
		}
	})
}

// A flow written while an unsent Tap lags does not renew the window. Send raises the Tap's lag limit, and must then
// renew it.
func TestWindowIsRenewedWhenATapIsSent(t *testing.T) {
	streaming(t, Config{StreamThreshold: 5, SessionWindow: 4}, 512, 100, func(peer *testPeer, in *Receiver, out *Sender) {
		peer.h.onDelivered = func(r *Receiver, d *Delivery) {
			tap := d.Stream.Tap(0, 0)
			r.Grant(100, nil)
			time.Sleep(time.Millisecond)
			if _, err := out.Send(&Outgoing{Tap: tap}, r.Conn().Batch()); err != nil {
				t.Error(err)
			}
		}
		peer.writeBytes(append(frameBytes(0, firstTransfer(0), []byte("abc")), frameBytes(0, &amqp.Transfer{More: true}, []byte("def"))...))
		time.Sleep(time.Second)
		window := uint32(0)
		for {
			f, ok := peer.poll()
			if !ok {
				break
			}
			if f, ok := f.body.(*amqp.Flow); ok {
				window = f.IncomingWindow
			}
		}
		if window != 4 {
			t.Errorf("got window %d", window)
		}
	})
}

// Small messages are interleaved with the frames of a Stream.
func TestStreamIsInterleaved(t *testing.T) {
	streaming(t, Config{StreamThreshold: 5}, 512, 0, func(peer *testPeer, in *Receiver, out *Sender) {
		peer.attachAs(amqp.RoleReceiver, 2, "small")
		f := credits(2, 0, 10)
		f.IncomingWindow = 0
		peer.write(0, f)
		peer.h.clearCalls()
		peer.h.onDelivered = func(r *Receiver, d *Delivery) {
			if _, err := out.Send(&Outgoing{Tap: d.Stream.Tap(0, 0), Settled: true}, nil); err != nil {
				t.Error(err)
			}
		}
		peer.write(0, firstTransfer(0), make([]byte, 3000)...)
		synctest.Wait()
		small := peer.h.snd[1]
		for range 3 {
			peer.send(small, "y", true)
		}
		peer.write(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 1000})
		var order string
		for len(order) < 6 {
			order += string(" ls"[next[*amqp.Transfer](peer).Handle])
		}
		if order != "lslsls" {
			t.Errorf("got frame order %s, want lslsls", order)
		}
	})
}

// While the budget is exhausted, an incomplete Stream is evicted after the timeout.
func TestStreamIsEvicted(t *testing.T) {
	b := NewBudget(1 << 20)
	streaming(t, Config{StreamThreshold: 5, Budget: b}, 512, 1000, func(peer *testPeer, in *Receiver, out *Sender) {
		peer.write(0, firstTransfer(0), []byte("0123456789")...)
		next[*amqp.Transfer](peer)
		peer.h.clearCalls()
		b.Charge(1 << 20)
		go func() {
			_, _ = peer.nc.Write(append(frameBytes(0, &amqp.Transfer{More: true}, []byte("abc")),
				frameBytes(0, &amqp.Transfer{}, []byte("def"))...))
		}()
		synctest.Wait()
		peer.wantIdle()
		synctest.Sleep(deadlockTimeout + time.Second)
		peer.h.wantCalls("streamed 10 complete false",
			"detached in closed false err amqp:resource-limit-exceeded response false lost true",
			"outcome 0 <nil> final true lost true sent true")
		b.Release(1 << 20)
	})
}

func TestOnlyIncompleteDeliveriesAboveTheThresholdAreStreamed(t *testing.T) {
	streaming(t, Config{StreamThreshold: 1000}, 512, 1000, func(peer *testPeer, in *Receiver, out *Sender) {
		streams := 0
		peer.h.onDelivered = func(_ *Receiver, d *Delivery) {
			if d.Stream != nil {
				streams++
			}
		}
		in.SetStreamThreshold(0)
		peer.write(0, firstTransfer(0), make([]byte, 900)...)
		peer.write(0, &amqp.Transfer{}, make([]byte, 900)...)
		in.SetStreamThreshold(10)
		peer.write(0, transfer(1), make([]byte, 900)...)
		peer.write(0, firstTransfer(2), make([]byte, 900)...)
		peer.write(0, &amqp.Transfer{}, make([]byte, 900)...)
		synctest.Wait()
		if streams != 1 {
			t.Errorf("%d streams", streams)
		}
	})
}

func TestJoinStreamsDeliversAMessageWholeWithinTheReadAhead(t *testing.T) {
	for name, test := range map[string]struct {
		frames []string
		last   amqp.Transfer
		want   []string
	}{
		"whole":            {frames: []string{"abc", "def", "gh", "i"}, want: []string{`delivered "abcdefghi"`}},
		"empty last frame": {frames: []string{"abc", "def", ""}, want: []string{`delivered "abcdef"`}},
		"settled last":     {frames: []string{"abc", "def"}, last: amqp.Transfer{Settled: amqp.Some(true)}, want: []string{`delivered "abcdef" settled`}},
		"aborted":          {frames: []string{"abc", "def", ""}, last: amqp.Transfer{Aborted: true}},
		"unfinished":       {frames: []string{"abc", "def"}, last: amqp.Transfer{More: true}},
		"too large":        {frames: []string{"abc", "defghijk", "l"}, want: []string{`delivered "abc"`, "streamed 12 complete true"}},
	} {
		t.Run(name, func(t *testing.T) {
			h := &recorder{credit: 10}
			budget := NewBudget(1 << 30)
			runScript(t, Config{Budget: budget, StreamThreshold: 2, StreamReadAhead: 10}, false, h, func(peer *testPeer) {
				peer.helloSession()
				peer.attachAs(amqp.RoleSender, 0, "l")
				h.clearCalls()
				h.rcv[0].JoinStreams()

				last := len(test.frames) - 1
				for _, payload := range test.frames[:last] {
					peer.write(0, firstTransfer(0), []byte(payload)...)
				}
				peer.write(0, &test.last, []byte(test.frames[last])...)
				h.wantCalls(test.want...)
			})
			if budget.Used() != 0 {
				t.Errorf("%d bytes left", budget.Used())
			}
		})
	}
}
