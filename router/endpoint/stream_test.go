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
)

// beside begins a conversation with another connection in the same bubble. It must be ended.
func (tk *talk) beside(cfg Config, h *recorder) (other *talk, end func()) {
	ours, theirs := net.Pipe()
	other = &talk{t: tk.t, nc: theirs, h: h, ran: make(chan error, 1), max: 1 << 20}
	cfg.ContainerID = "us"
	other.c = Accept(ours, cfg, h)
	h.t, h.tk = tk.t, other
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

// state is what is held of the message that is coming in, how much has come, and how many messages hold back the session.
func (tk *talk) state(r *Receiver) (held, size int64, over int32) {
	synctest.Wait()
	tk.c.mu.Lock()
	defer tk.c.mu.Unlock()
	if st := r.cur.stream; st != nil {
		held, size = st.bufferedBytes(), st.size
	}
	return held, size, r.session.lagging.Load()
}

// relay makes a handler that sends each message on, as a Stream if it is one, to the senders of which to is told when it comes.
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
	h.onStreamed = func(r *Receiver, _ *Stream, _ bool) { r.Grant(1, r.Conn().Batch()) }
	return h
}

// streaming is a conversation on one connection with a link in, handle 0, and one out, handle 1, for what comes in. The peer's frames are of
// maxFrame bytes, and so is its session window at first.
func streaming(t *testing.T, cfg Config, maxFrame, window uint32, f func(tk *talk, in *Receiver, out *Sender)) {
	t.Helper()
	if cfg.Budget == nil {
		cfg.Budget = NewBudget(1 << 30)
	}
	var h *recorder
	h = relay(func() []*Sender { return h.snd })
	converse(t, cfg, false, h, func(tk *talk) {
		tk.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: maxFrame, ChannelMax: 65535})
		tk.begin(0)
		tk.attachAs(amqp.RoleSender, 0, "in")
		next[*amqp.Flow](tk)
		tk.attachAs(amqp.RoleReceiver, 1, "out")
		fl := credits(1, 0, 10)
		fl.IncomingWindow = window
		tk.say(0, fl)
		h.forget()
		f(tk, h.rcv[0], h.snd[0])
	})
	if used := cfg.Budget.Used(); used != 0 {
		t.Errorf("%d bytes left in the budget", used)
	}
}

func begun(id uint32) *amqp.Transfer {
	tr := transfer(id)
	tr.More = true
	return tr
}

func TestStreamGoesOutAsItComesIn(t *testing.T) {
	streaming(t, Config{StreamThreshold: 10}, 512, 1000, func(tk *talk, in *Receiver, out *Sender) {
		tk.say(0, begun(0), []byte("123456")...)
		tk.wantIdle()
		tk.say(0, &amqp.Transfer{More: true}, []byte("7890")...)
		tk.wantIdle() // no more than the limit
		tk.say(0, &amqp.Transfer{More: true}, []byte("abc")...)
		tk.h.wantCalls(`delivered "1234567890"`)
		first := begun(0)
		first.Handle, first.DeliveryTag = 0, []byte{0, 0, 0, 0}
		first.Handle = 1
		tk.want(0, first, []byte("1234567890abc")...)
		tk.say(0, &amqp.Transfer{More: true}, 'd')
		tk.want(0, &amqp.Transfer{Handle: 1, More: true}, 'd')
		tk.wantIdle()
		tk.say(0, &amqp.Transfer{More: true}) // empty frames are nothing to hand on
		tk.wantIdle()
		tk.h.wantCalls()
		tk.say(0, &amqp.Transfer{}, 'e')
		tk.want(0, &amqp.Transfer{Handle: 1}, 'e')
		tk.h.wantCalls("streamed 15 whole true")

		tk.say(0, &amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Accepted{}})
		tk.h.wantCalls("outcome 0 amqp.Accepted final true lost false sent true")
		in.Settle(tk.h.refs[0], amqp.Accepted{}, nil)
		tk.want(0, &amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Accepted{}})
		tk.wantIdle()
		if n, m := in.Credit(), out.Credit(); n != 10 || m != 9 {
			t.Errorf("credit %d and %d", n, m)
		}
		if st := tk.c.Stats(); st.Queued != 0 || st.QueuedBytes != 0 || st.UnsettledIn != 0 || st.UnsettledOut != 0 || st.DeliveriesIn != 1 || st.DeliveriesOut != 1 {
			t.Errorf("%+v", st)
		}

		// The next one is small, and the one behind it ends in the frame in which it becomes large.
		tk.say(0, transfer(1), 'x')
		tk.say(0, begun(2), []byte("12345678")...)
		tk.say(0, &amqp.Transfer{}, []byte("9 and more")...)
		tk.h.wantCalls(`delivered "x"`, `delivered "123456789 and more"`)
	})
}

// An end without bytes, behind all of which has gone out.
func TestStreamEndsWithAnEmptyFrame(t *testing.T) {
	streaming(t, Config{StreamThreshold: 1}, 512, 1000, func(tk *talk, in *Receiver, out *Sender) {
		tk.say(0, begun(0), []byte("ab")...)
		if f := tk.next(); string(f.payload) != "ab" || !f.body.(*amqp.Transfer).More {
			t.Errorf("got %s %q", show(f.body), f.payload)
		}
		tk.say(0, &amqp.Transfer{})
		tk.want(0, &amqp.Transfer{Handle: 1})
		tk.wantIdle()
	})
}

// cuts are ways to cut a message of n bytes into frames.
func cuts(n int) map[string][]int {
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

func TestStreamsOfAllFrames(t *testing.T) {
	for _, size := range []int{11, 399, 5000, 60_000, 600_000} {
		payload := make([]byte, size)
		for i := range payload {
			payload[i] = byte(i * 7 >> (i % 5))
		}
		for name, frames := range cuts(size) {
			for _, maxFrame := range []uint32{512, 1000, amqp.DefaultMaxFrameSize} {
				for _, above := range []int64{1, 10, 4096, 200_000} {
					if above > int64(size) || size > 200*int(maxFrame) {
						continue
					}
					t.Run(fmt.Sprintf("%d bytes, %s, out in %d, above %d", size, name, maxFrame, above), func(t *testing.T) {
						// The writer may be slower than the frames come: read nothing at first, now and then.
						slow := maxFrame == 1000
						streaming(t, Config{StreamThreshold: above, SessionWindow: 5000}, maxFrame, 5000, func(tk *talk, in *Receiver, out *Sender) {
							goOn := func() {}
							if slow {
								goOn = tk.standStill()
							}
							sent := 0
							for i, n := range frames {
								tr := &amqp.Transfer{More: i < len(frames)-1}
								if i == 0 {
									tr = transfer(0)
									tr.More = len(frames) > 1
								}
								tk.say(0, tr, payload[sent:sent+n]...)
								sent += n
							}
							synctest.Wait()
							goOn()
							tk.skipFlows()
							var got []byte
							for {
								f := tk.next()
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
							if used := tk.c.cfg.Budget.Used(); used > 1<<17 { // attaches and records
								t.Errorf("%d bytes in the budget when all has gone out", used)
							}
						})
					})
				}
			}
		}
	}
}

// abortions are all the ways in which a message that is partly in comes to its end without its rest.
var abortions = map[string]func(tk *talk){
	"aborted":           func(tk *talk) { tk.say(0, &amqp.Transfer{Aborted: true}) },
	"aborted, and more": func(tk *talk) { tk.say(0, &amqp.Transfer{Aborted: true, More: true}, 'x') },
	"too large":         func(tk *talk) { tk.say(0, &amqp.Transfer{More: true}, make([]byte, 10_000)...) },
	"contradicts":       func(tk *talk) { tk.say(0, transfer(77), 'x') },
	"peer detaches":     func(tk *talk) { tk.say(0, &amqp.Detach{Handle: 0}) },
	"peer ends":         func(tk *talk) { tk.say(0, &amqp.End{}) },
	"peer closes":       func(tk *talk) { tk.say(0, &amqp.Close{}) },
	"socket drops":      func(tk *talk) { _ = tk.nc.Close() },
	"mistake":           func(tk *talk) { tk.say(0, &amqp.Flow{Handle: amqp.Some(uint32(77))}) },
	"no memory":         func(tk *talk) { tk.h.rcv[0].evictPartial() },
	"we detach":         func(tk *talk) { tk.h.rcv[0].Detach(true, nil) },
	"we end":            func(tk *talk) { tk.h.sessions[0].End(nil) },
	"we abort":          func(tk *talk) { tk.c.Abort() },
}

// Of an aborted message each reader gets no more than a word, and that only if it has had some of it.
func TestAbortedStreams(t *testing.T) {
	for name, abort := range abortions {
		for frames := 1; frames <= 4; frames++ { // that have come in
			for window := range uint32(4) { // that the reader takes
				t.Run(fmt.Sprintf("%s after %d, window %d", name, frames, window), func(t *testing.T) {
					b := NewBudget(1 << 30)
					cfg := Config{Budget: b, StreamThreshold: 5, MaxMessageSize: 10_000}
					out := &recorder{}
					in := relay(func() []*Sender { return out.snd })
					converse(t, cfg, false, in, func(tk *talk) {
						tk.receiver()
						other, end := tk.beside(cfg, out)
						defer end()
						s := other.sender()
						fl := credits(0, 0, 10)
						fl.IncomingWindow = window
						other.say(0, fl)
						out.forget()

						for i := range frames {
							tr := &amqp.Transfer{More: true}
							if i == 0 {
								tr = begun(0)
							}
							tk.say(0, tr, []byte("0123456789")...)
							synctest.Wait()
						}
						sent := min(uint32(frames), window)
						for range sent {
							if f := other.next(); !f.body.(*amqp.Transfer).More {
								t.Errorf("got %s", show(f.body))
							}
						}
						other.wantIdle()
						abort(tk)
						synctest.Wait()
						told := false
						for _, call := range in.calls {
							told = told || call == fmt.Sprintf("streamed %d whole false", 10*frames)
							if strings.Contains(call, "whole true") {
								t.Errorf("told %q", in.calls)
							}
						}
						if !told && name != "too large" {
							t.Errorf("told %q", in.calls)
						}
						if in, _ := in.sessions[0].Unsettled(); in != 0 {
							t.Errorf("%d unsettled", in)
						}
						out.wantCalls(fmt.Sprintf("outcome 0 <nil> final true lost true sent %v", sent > 0))
						fl.NextIncomingID, fl.IncomingWindow, fl.LinkCredit = some(sent), 100, some(10)
						other.say(0, fl)
						if sent > 0 {
							if frames := uint32(frames); frames == sent || window > sent {
								other.want(0, &amqp.Transfer{Aborted: true})
							} else {
								other.want(0, &amqp.Transfer{Aborted: true})
							}
						}
						// The next one is not disturbed, and has the credit that it should.
						out.forget()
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

// An aborted message gives its credit back by the handler, like one that is answered.
func TestCreditOfAbortedStreams(t *testing.T) {
	streaming(t, Config{StreamThreshold: 1}, 512, 1000, func(tk *talk, in *Receiver, out *Sender) {
		for i := range uint32(30) {
			tk.say(0, begun(i), []byte("abc")...)
			tk.say(0, &amqp.Transfer{Aborted: true})
			synctest.Wait()
			if n := in.Credit(); n != 10 {
				t.Fatalf("credit %d after %d", n, i+1)
			}
			f := credits(1, i+1, 10)
			f.NextIncomingID = some(2 * (i + 1))
			tk.say(0, f)
			synctest.Wait()
			if n := out.Credit(); n != 10 {
				t.Fatalf("credit out %d after %d", n, i+1)
			}
			tk.skip()
		}
	})
}

// What is sent of a message goes on when its reader's link is gone, and the reader that is left gets all.
func TestReadersComeAndGo(t *testing.T) {
	for name, leave := range map[string]func(tk *talk, s *Sender){
		"peer detaches": func(tk *talk, s *Sender) { tk.say(0, &amqp.Detach{Handle: 0, Closed: true}) },
		"peer ends":     func(tk *talk, s *Sender) { tk.say(0, &amqp.End{}) },
		"socket drops":  func(tk *talk, s *Sender) { _ = tk.nc.Close() },
		"we detach":     func(tk *talk, s *Sender) { s.Detach(true, nil) },
		"we end":        func(tk *talk, s *Sender) { s.Session().End(nil) },
	} {
		t.Run(name, func(t *testing.T) {
			cfg := Config{Budget: NewBudget(1 << 30), StreamThreshold: 5, MaxStreamLag: 20}
			outs := [2]*recorder{{}, {}}
			in := relay(func() []*Sender { return []*Sender{outs[0].snd[0], outs[1].snd[0]} })
			converse(t, cfg, false, in, func(tk *talk) {
				tk.receiver()
				var others [2]*talk
				for i := range others {
					other, end := tk.beside(cfg, outs[i])
					defer end()
					other.sender()
					other.say(0, credits(0, 0, 10))
					outs[i].forget()
					others[i] = other
				}
				// The first takes one frame and then no more.
				others[0].say(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 1})
				tk.say(0, begun(0), []byte("one---")...)
				for _, o := range others {
					if f := o.next(); string(f.payload) != "one---" {
						t.Errorf("got %q", f.payload)
					}
				}
				tk.say(0, &amqp.Transfer{More: true}, []byte("two---------------------")...)
				if f := others[1].next(); string(f.payload) != "two---------------------" {
					t.Errorf("got %q", f.payload)
				}
				others[0].wantIdle()
				if n := in.sessions[0].lagging.Load(); n != 1 {
					t.Errorf("%d held back", n)
				}
				leave(others[0], outs[0].snd[0])
				synctest.Wait()
				if n := in.sessions[0].lagging.Load(); n != 0 {
					t.Errorf("%d held back", n)
				}
				tk.say(0, &amqp.Transfer{}, []byte("three")...)
				others[1].want(0, &amqp.Transfer{}, []byte("three")...)
				in.forget()
			})
			if n := cfg.Budget.Used(); n != 0 {
				t.Errorf("%d bytes left in the budget", n)
			}
		})
	}
}

// The slowest reader sets the pace of the message's session, and of no other; a connection is not read only if its peer had more window.
func TestSlowestReaderSetsThePace(t *testing.T) {
	cfg := Config{Budget: NewBudget(1 << 30), StreamThreshold: 100, MaxStreamLag: 1000, SessionWindow: 100, MaxFrameSize: 512, WindowBytes: 16 * 512}
	outs := [2]*recorder{{}, {}}
	in := relay(func() []*Sender { return []*Sender{outs[0].snd[0], outs[1].snd[0]} })
	converse(t, cfg, false, in, func(tk *talk) {
		tk.hello(nil)
		if b := tk.begin(0); b.IncomingWindow != minWindow {
			t.Errorf("window %d", b.IncomingWindow)
		}
		tk.begin(1)
		tk.attachAs(amqp.RoleSender, 0, "l")
		next[*amqp.Flow](tk)
		second := attach(amqp.RoleSender, 0, "other")
		tk.say(1, second)
		next[*amqp.Attach](tk)
		next[*amqp.Flow](tk)
		var others [2]*talk
		for i := range others {
			other, end := tk.beside(cfg, outs[i])
			defer end()
			other.hello(&amqp.Open{ContainerID: "them", MaxFrameSize: 512, ChannelMax: 1})
			other.begin(0)
			other.attachAs(amqp.RoleReceiver, 0, "l")
			other.say(0, credits(0, 0, 10))
			outs[i].forget()
			others[i] = other
		}
		others[0].say(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 1})

		frame := make([]byte, 400)
		tk.say(0, begun(0), frame...)
		for range minWindow - 1 {
			tk.say(0, &amqp.Transfer{More: true}, frame...)
		}
		synctest.Wait()
		others[0].next()
		others[0].wantIdle()
		for left := minWindow * len(frame); left > 0; {
			left -= len(others[1].next().payload)
		}
		tk.wantIdle() // no window
		if used := cfg.Budget.Used(); used > 3*segmentSize+1<<16 {
			t.Errorf("%d bytes held", used)
		}
		// A flow for another reason says so, too.
		in.rcv[0].Grant(100, nil)
		if f := next[*amqp.Flow](tk); f.IncomingWindow != 0 || f.NextIncomingID != some(minWindow) {
			t.Errorf("got %s", show(f))
		}
		// The other session goes on, and small messages open its window, up to its most.
		in.onDelivered = nil
		last := uint32(0)
		for i := range uint32(400) {
			tr := transfer(i)
			tr.Settled = amqp.Some(true)
			tk.say(1, tr, 'x')
			in.rcv[1].Grant(1, nil)
			for {
				f, ok := tk.poll()
				if !ok {
					break
				}
				last = f.body.(*amqp.Flow).IncomingWindow
			}
		}
		if last != 100 {
			t.Errorf("window %d for small messages", last)
		}
		// The slow one reads on.
		others[0].say(0, &amqp.Flow{NextIncomingID: some(1), IncomingWindow: 13})
		for range 13 {
			others[0].next()
		}
		if f := next[*amqp.Flow](tk); f.IncomingWindow < minWindow || f.Handle.Set {
			t.Errorf("got %s", show(f))
		}
		tk.say(0, &amqp.Transfer{}, frame...)
		others[0].say(0, &amqp.Flow{NextIncomingID: some(14), IncomingWindow: 13})
		for next[*amqp.Transfer](others[0]).More {
		}
		others[0].wantIdle()
		tk.wantIdle()
		if n := len(others[1].next().payload); n != 400 {
			t.Errorf("%d bytes", n)
		}
		in.forget()
	})
	if n := cfg.Budget.Used(); n != 0 {
		t.Errorf("%d bytes left in the budget", n)
	}
}

// A peer that had a wide window, or does not look at it, is not read any more; what lies in front of the transfer comes in.
func TestConnectionIsNotReadBeyondItsReaders(t *testing.T) {
	cfg := Config{Budget: NewBudget(1 << 30), StreamThreshold: 100, MaxStreamLag: 1000, SessionWindow: 1000, MaxFrameSize: 512, WindowBytes: 16 * 512, IdleTimeout: 5 * time.Second}
	out := &recorder{}
	in := relay(func() []*Sender { return out.snd })
	converse(t, cfg, false, in, func(tk *talk) {
		tk.receiver()
		other, end := tk.beside(Config{Budget: cfg.Budget, IdleTimeout: -1}, out)
		defer end()
		s := other.sender()
		fl := credits(0, 0, 10)
		fl.IncomingWindow = 1
		other.say(0, fl)
		out.forget()
		frame := make([]byte, 400)
		go func() {
			var b []byte
			for i := range 200 {
				tr := &amqp.Transfer{More: i < 199}
				if i == 0 {
					tr = begun(0)
				}
				b = append(b, frameBytes(0, tr, frame)...)
			}
			_, _ = tk.nc.Write(b)
		}()
		held, _, _ := tk.state(in.rcv[0])
		if most := int64(1000 + 2*16*512 + largeChunk); held > most || held < 1000 {
			t.Errorf("%d bytes held, at most %d", held, most)
		}
		time.Sleep(20 * time.Second) // it is not the peer who is silent
		if len(in.calls) != 1 {
			t.Errorf("told %d things", len(in.calls))
		}
		tk.skipFlows() // without a window
		// Those who call meanwhile are heard.
		in.rcv[0].Grant(100, nil)
		next[*amqp.Flow](tk)
		fl = credits(0, 0, 10)
		fl.NextIncomingID, fl.IncomingWindow = some(1), 1000
		other.say(0, fl)
		total := 0
		for {
			f := other.next()
			total += len(f.payload)
			if !f.body.(*amqp.Transfer).More {
				break
			}
		}
		if total != 200*len(frame) {
			t.Errorf("%d bytes came through", total)
		}
		if n := s.FramesWritten(); n < 2 {
			t.Errorf("moved %d", n)
		}
	})
	if n := cfg.Budget.Used(); n != 0 {
		t.Errorf("%d bytes left in the budget", n)
	}
}

// Nobody has seen to it that a reader makes way. The session ends, since the peer may be gone, and else the connection would never notice.
func TestConnectionIsReadAgainSomeTime(t *testing.T) {
	streaming(t, Config{StreamThreshold: 100, MaxStreamLag: 1000}, 512, 1, func(tk *talk, in *Receiver, out *Sender) {
		go func() {
			b := frameBytes(0, begun(0), make([]byte, 1000))
			for range 100 {
				b = append(b, frameBytes(0, &amqp.Transfer{More: true}, make([]byte, 1000))...)
			}
			_, _ = tk.nc.Write(b)
			_ = tk.nc.Close()
		}()
		time.Sleep(defaultWriteTimeout - time.Second)
		if _, size, _ := tk.state(in); len(tk.h.calls) != 1 || size > 10_000 {
			t.Errorf("told %d things, %d bytes have come in", len(tk.h.calls), size)
		}
		tk.h.forget()
		time.Sleep(2 * time.Second)
		synctest.Wait()
		if err := tk.wantRun(); !errors.Is(err, ErrDropped) {
			t.Errorf("Run: %v", err)
		}
		if n := len(tk.h.calls); n == 0 || tk.h.calls[0] != fmt.Sprintf("streamed %d whole false", in.session.transfers*1000) {
			t.Errorf("told %q", tk.h.calls)
		}
	})
}

// A reader that takes nothing is given up for this message, and the rest goes on.
func TestCancelledReader(t *testing.T) {
	for _, started := range []bool{false, true} {
		streaming(t, Config{StreamThreshold: 5, MaxStreamLag: 10}, 512, map[bool]uint32{false: 0, true: 1}[started], func(tk *talk, in *Receiver, out *Sender) {
			var ref SendRef
			var tap *Tap
			tk.h.onDelivered = func(r *Receiver, d *Delivery) {
				var err error
				tap = d.Stream.Tap(3, 0)
				if ref, err = out.Send(&Outgoing{Prefix: []byte("abc"), Tap: tap}, nil); err != nil {
					t.Error(err)
				}
			}
			tk.say(0, begun(0), []byte("0123456789")...)
			if started {
				if f := tk.next(); string(f.payload) != "abc3456789" {
					t.Errorf("got %q", f.payload)
				}
			}
			tk.say(0, &amqp.Transfer{More: true}, make([]byte, 50)...)
			if _, _, n := tk.state(in); n != 1 || tap.Lag() == 0 || tap.Done() || !in.session.Backpressured() {
				t.Errorf("%d held back, lag %d", n, tap.Lag())
			}
			if !out.Cancel(ref) || out.Cancel(ref) {
				t.Error("cancel")
			}
			if held, _, n := tk.state(in); n != 0 || in.session.Backpressured() || tap.Lag() != 0 || !tap.Done() || held != 0 {
				t.Errorf("%d held back, lag %d, %d bytes held for nobody", n, tap.Lag(), held)
			}
			f := credits(1, 0, 10)
			f.NextIncomingID, f.IncomingWindow = some(uint32(out.FramesWritten())), 100
			tk.say(0, f)
			if started {
				tk.want(0, &amqp.Transfer{Handle: 1, Aborted: true})
			}
			tk.wantIdle()
			tk.h.forget()
			// The rest of it is for nobody, and nobody is told.
			tk.say(0, &amqp.Transfer{}, make([]byte, 1000)...)
			tk.h.wantCalls("streamed 1060 whole true")
			tk.wantIdle()
		})
	}
}

// An answer may come before the end: of the handler, which may refuse the rest, or of the sender.
func TestStreamsAreSettledEarly(t *testing.T) {
	end := func(tk *talk, frames int) {
		for range frames {
			tk.say(0, &amqp.Transfer{More: true}, make([]byte, 300)...)
		}
		tk.say(0, &amqp.Transfer{}, 'z')
	}
	settings := Config{StreamThreshold: 5, Budget: NewBudget(1 << 30)}
	t.Run("refused", func(t *testing.T) {
		streaming(t, settings, 512, 100, func(tk *talk, in *Receiver, out *Sender) {
			tk.h.onDelivered = func(r *Receiver, d *Delivery) { r.Settle(d.Ref, amqp.Rejected{}, r.Conn().Batch()) }
			tk.say(0, begun(0), []byte("0123456789")...)
			tk.want(0, &amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Rejected{}})
			end(tk, 20)
			tk.h.wantCalls(`delivered "0123456789"`, "streamed 6011 whole true")
			if in.Settle(tk.h.refs[0], amqp.Accepted{}, nil) {
				t.Error("settled twice")
			}
			tk.wantIdle()
		})
	})
	t.Run("sender settles", func(t *testing.T) {
		streaming(t, settings, 512, 100, func(tk *talk, in *Receiver, out *Sender) {
			tk.say(0, begun(0), []byte("0123456789")...)
			tk.say(0, &amqp.Disposition{Role: amqp.RoleSender, Settled: true})
			tk.h.wantCalls(`delivered "0123456789"`, "sender state <nil> settled true")
			end(tk, 2)
			tk.h.wantCalls("streamed 611 whole true")
			if in.Settle(tk.h.refs[0], amqp.Accepted{}, nil) {
				t.Error("settled twice")
			}
			tk.skip()
		})
	})
	t.Run("a frame settles", func(t *testing.T) {
		streaming(t, settings, 512, 100, func(tk *talk, in *Receiver, out *Sender) {
			tk.say(0, begun(0), []byte("0123456789")...)
			tk.say(0, &amqp.Transfer{More: true, Settled: amqp.Some(true)}, 'x')
			tk.h.wantCalls(`delivered "0123456789"`, "sender state <nil> settled true")
			end(tk, 2)
			tk.h.wantCalls("streamed 612 whole true")
			tk.skip()
		})
	})
	t.Run("mode second", func(t *testing.T) {
		h := &recorder{}
		h.onAttached = func(l Link) {
			a := l.AttachResponse()
			a.RcvSettleMode = amqp.ReceiverSecond
			l.(*Receiver).Accept(a, 10)
		}
		converse(t, settings, false, h, func(tk *talk) {
			tk.helloSession()
			tk.attachAs(amqp.RoleSender, 0, "l")
			next[*amqp.Flow](tk)
			tk.say(0, begun(0), []byte("0123456789")...)
			synctest.Wait()
			h.rcv[0].Settle(h.refs[0], amqp.Rejected{}, nil)
			tk.want(0, &amqp.Disposition{Role: amqp.RoleReceiver, State: amqp.Rejected{}})
			h.forget()
			end(tk, 1)
			h.wantCalls("streamed 311 whole true")
			tk.say(0, &amqp.Disposition{Role: amqp.RoleSender, Settled: true})
			h.wantCalls("sender state <nil> settled true")
			// And the other way round: settled while it is still coming.
			tk.say(0, begun(1), []byte("0123456789")...)
			synctest.Wait()
			h.rcv[0].Settle(h.refs[1], amqp.Rejected{}, nil)
			tk.say(0, &amqp.Disposition{Role: amqp.RoleSender, First: 1, Last: 1, Settled: true})
			end(tk, 1)
			h.wantCalls(`delivered "0123456789"`, "sender state <nil> settled true", "streamed 311 whole true")
			if in, _ := h.sessions[0].Unsettled(); in != 0 {
				t.Errorf("%d unsettled", in)
			}
		})
	})
	if n := settings.Budget.Used(); n != 0 {
		t.Errorf("%d bytes left in the budget", n)
	}
}

// What is larger than one reader takes is aborted for it alone.
func TestStreamBecomesTooLargeForAReader(t *testing.T) {
	var h *recorder
	h = relay(func() []*Sender { return h.snd })
	b := NewBudget(1 << 30)
	converse(t, Config{StreamThreshold: 5, Budget: b}, false, h, func(tk *talk) {
		tk.helloSession()
		tk.attachAs(amqp.RoleSender, 0, "in")
		next[*amqp.Flow](tk)
		for i, most := range []uint64{9, 20, 30, 31, 0} {
			a := attach(amqp.RoleReceiver, uint32(i+1), fmt.Sprint(most))
			a.MaxMessageSize = most
			tk.say(0, a)
			next[*amqp.Attach](tk)
			if most == 20 {
				f := credits(uint32(i+1), 0, 10) // and of this one nothing can go out
				f.LinkCredit = some(0)
				tk.say(0, f)
			}
			tk.say(0, credits(uint32(i+1), 0, 10))
		}
		h.forget()
		tk.say(0, begun(0), []byte("0123456789")...)
		h.wantCalls(`delivered "0123456789"`) // the first reader's Send says ErrTooLarge
		for range 4 {
			next[*amqp.Transfer](tk)
		}
		tk.say(0, &amqp.Transfer{More: true}, []byte("0123456789")...)
		for range 4 {
			next[*amqp.Transfer](tk)
		}
		tk.say(0, &amqp.Transfer{More: true}, []byte("0123456789")...)
		h.wantCalls("outcome 1 amqp.Rejected final true lost true sent true")
		aborted := 0
		for range 4 {
			if next[*amqp.Transfer](tk).Aborted {
				aborted++
			}
		}
		tk.say(0, &amqp.Transfer{}, []byte("!!")...)
		h.wantCalls("streamed 32 whole true", "outcome 2 amqp.Rejected final true lost true sent true", "outcome 3 amqp.Rejected final true lost true sent true")
		for range 3 {
			if next[*amqp.Transfer](tk).Aborted {
				aborted++
			}
		}
		if aborted != 3 {
			t.Errorf("%d aborted", aborted)
		}
		tk.wantIdle()
	})
	if b.Used() != 0 {
		t.Errorf("%d bytes left in the budget", b.Used())
	}
}

// A message above the limit is refused when the limit is passed, and not at its end.
func TestStreamAboveMaxMessageSize(t *testing.T) {
	streaming(t, Config{StreamThreshold: 5, MaxMessageSize: 20}, 512, 100, func(tk *talk, in *Receiver, out *Sender) {
		tk.say(0, begun(0), []byte("0123456789")...)
		next[*amqp.Transfer](tk)
		tk.say(0, &amqp.Transfer{More: true}, []byte("0123456789")...)
		next[*amqp.Transfer](tk)
		tk.h.forget()
		tk.say(0, &amqp.Transfer{More: true}, 'x')
		seen := map[string]bool{}
		for range 2 {
			switch p := tk.next().body.(type) {
			case *amqp.Detach:
				seen[condition(p.Error)] = true
			case *amqp.Transfer:
				seen["aborted"] = p.Aborted
			}
		}
		if !seen[string(amqp.ErrCondMessageSizeExceeded)] || !seen["aborted"] {
			t.Errorf("got %v", seen)
		}
		tk.h.wantCalls("streamed 20 whole false", "detached in closed false err amqp:link:message-size-exceeded answer false lost true", "outcome 0 <nil> final true lost true sent true")
	})
}

// A message that waits to be sent is kept by a Tap, and others may begin where it stands.
func TestTaps(t *testing.T) {
	streaming(t, Config{StreamThreshold: 5, MaxStreamLag: 1000}, 512, 100, func(tk *talk, in *Receiver, out *Sender) {
		var kept, gone *Tap
		var st *Stream
		tk.h.onDelivered = func(r *Receiver, d *Delivery) {
			st = d.Stream
			st.SetData("x")
			gone = st.Tap(0, 0)
			kept = st.Tap(6, 10)
			if st.Tap(11, 0) != nil {
				t.Error("a tap beyond the end")
			}
		}
		tk.say(0, begun(0), []byte("0123456789")...)
		tk.say(0, &amqp.Transfer{More: true}, []byte("abcdefghij")...)
		synctest.Wait()
		if n := in.session.lagging.Load(); n != 1 || st.Data() != "x" || st.Receiver() != in {
			t.Errorf("%d held back", n)
		}
		gone.Close()
		gone.Close()
		if _, err := out.Send(&Outgoing{Tap: gone}, nil); !errors.Is(err, ErrAborted) {
			t.Errorf("a closed tap: %v", err)
		}
		if n := in.session.lagging.Load(); n != 1 {
			t.Errorf("%d held back", n)
		}
		again := st.Tap(6, 100)
		if _, err := out.Send(&Outgoing{Tap: kept, Settled: true}, nil); err != nil {
			t.Error(err)
		}
		if f := tk.next(); string(f.payload) != "6789abcdefghij" {
			t.Errorf("got %q", f.payload)
		}
		if _, err := out.Send(&Outgoing{Tap: again, Settled: true}, nil); err != nil {
			t.Error(err)
		}
		kept.Close() // the engine's
		tk.say(0, &amqp.Transfer{}, 'k')
		if f := tk.next(); string(f.payload) != "k" {
			t.Errorf("got %q", f.payload)
		}
		if f := tk.next(); string(f.payload) != "6789abcdefghijk" {
			t.Errorf("got %q", f.payload)
		}
		synctest.Wait()
		if st.Tap(0, 0) != nil || st.Tap(21, 0) != nil {
			t.Error("a tap on what is gone")
		}
	})
}

// A flow that is written while a Tap is not sent yet gives no window; the Send that lets it be further behind makes up for it.
func TestWindowIsRenewedWhenATapIsSent(t *testing.T) {
	streaming(t, Config{StreamThreshold: 5, SessionWindow: 4}, 512, 100, func(tk *talk, in *Receiver, out *Sender) {
		tk.h.onDelivered = func(r *Receiver, d *Delivery) {
			tap := d.Stream.Tap(0, 0)
			r.Grant(100, nil)
			time.Sleep(time.Millisecond)
			if _, err := out.Send(&Outgoing{Tap: tap}, r.Conn().Batch()); err != nil {
				t.Error(err)
			}
		}
		tk.bytes(append(frameBytes(0, begun(0), []byte("abc")), frameBytes(0, &amqp.Transfer{More: true}, []byte("def"))...))
		time.Sleep(time.Second)
		window := uint32(0)
		for {
			f, ok := tk.poll()
			if !ok {
				break
			}
			if f, ok := f.body.(*amqp.Flow); ok {
				window = f.IncomingWindow
			}
		}
		if window != 4 {
			t.Errorf("window %d", window)
		}
	})
}

// A small message goes out between the frames of a large one.
func TestLinksTakeTurnsWithAStream(t *testing.T) {
	streaming(t, Config{StreamThreshold: 5}, 512, 0, func(tk *talk, in *Receiver, out *Sender) {
		tk.attachAs(amqp.RoleReceiver, 2, "small")
		f := credits(2, 0, 10)
		f.IncomingWindow = 0
		tk.say(0, f)
		tk.h.forget()
		tk.h.onDelivered = func(r *Receiver, d *Delivery) {
			if _, err := out.Send(&Outgoing{Tap: d.Stream.Tap(0, 0), Settled: true}, nil); err != nil {
				t.Error(err)
			}
		}
		tk.say(0, begun(0), make([]byte, 3000)...)
		synctest.Wait()
		small := tk.h.snd[1]
		for range 3 {
			tk.send(small, "y", true)
		}
		tk.say(0, &amqp.Flow{NextIncomingID: some(0), IncomingWindow: 1000})
		var order string
		for len(order) < 6 {
			order += string(" ls"[next[*amqp.Transfer](tk).Handle])
		}
		if order != "lslsls" {
			t.Errorf("frames came as %s", order)
		}
	})
}

// While memory is short a message that goes out already goes on, after a while, and one that nobody reads on is given up.
func TestStreamsWhileMemoryIsShort(t *testing.T) {
	b := NewBudget(1 << 20)
	streaming(t, Config{StreamThreshold: 5, Budget: b}, 512, 1000, func(tk *talk, in *Receiver, out *Sender) {
		tk.say(0, begun(0), []byte("0123456789")...)
		next[*amqp.Transfer](tk)
		tk.h.forget()
		b.Charge(1 << 20)
		go func() {
			_, _ = tk.nc.Write(append(frameBytes(0, &amqp.Transfer{More: true}, []byte("abc")), frameBytes(0, &amqp.Transfer{}, []byte("def"))...))
		}()
		synctest.Wait()
		tk.wantIdle()
		time.Sleep(budgetWaitTimeout + time.Second)
		synctest.Wait()
		tk.h.wantCalls("streamed 10 whole false", "detached in closed false err amqp:resource-limit-exceeded answer false lost true", "outcome 0 <nil> final true lost true sent true")
		b.Release(1 << 20)
	})
}

func TestSmallMessagesAreNoStreams(t *testing.T) {
	streaming(t, Config{StreamThreshold: 1000}, 512, 1000, func(tk *talk, in *Receiver, out *Sender) {
		streams := 0
		tk.h.onDelivered = func(_ *Receiver, d *Delivery) {
			if d.Stream != nil {
				streams++
			}
		}
		in.SetStreamThreshold(0)
		tk.say(0, begun(0), make([]byte, 900)...)
		tk.say(0, &amqp.Transfer{}, make([]byte, 900)...)
		in.SetStreamThreshold(10)
		tk.say(0, transfer(1), make([]byte, 900)...)
		tk.say(0, begun(2), make([]byte, 900)...)
		tk.say(0, &amqp.Transfer{}, make([]byte, 900)...)
		synctest.Wait()
		if streams != 1 {
			t.Errorf("%d streams", streams)
		}
	})
}
