package endpoint

import (
	"bytes"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
)

// traced is what a trace has of a frame, in short.
func traced(t *testing.T, f *TracedFrame) string {
	t.Helper()
	direction := "<-"
	if f.Sent {
		direction = "->"
	}
	if len(f.Body) == 0 {
		return direction + " heartbeat"
	}
	p, rest, err := amqp.DecodePerformative(f.Body)
	if err != nil || len(rest) > 0 {
		t.Fatalf("%x: %v, %d bytes behind it", f.Body, err, len(rest))
	}
	text := fmt.Sprintf("%s %T", direction, p)
	if f.Payload > 0 {
		text += fmt.Sprintf(" %d %q", f.Payload, f.Head)
	}
	return text
}

// A trace shows the frames of both directions as they go by, payloads by their size and first bytes only, wherever they lie; and that
// the connection is over.
func TestTrace(t *testing.T) {
	h := &recorder{credit: 10}
	converse(t, testConfig(), false, h, func(tk *talk) {
		tk.helloSession()
		trace, err := tk.c.Trace(4)
		if err != nil {
			t.Fatal(err)
		}
		want := func(frames ...string) {
			t.Helper()
			synctest.Wait()
			got, missed, _ := trace.Next(1 << 20)
			if len(got) != len(frames) || missed != 0 {
				t.Fatalf("%d frames and %d missed, want %q", len(got), missed, frames)
			}
			for i := range got {
				if text := traced(t, &got[i]); text != frames[i] {
					t.Errorf("frame %d is %s, want %s", i, text, frames[i])
				}
			}
		}
		tk.attachAs(amqp.RoleReceiver, 0, "in")
		want("<- *amqp.Attach", "-> *amqp.Attach")
		tk.attachAs(amqp.RoleSender, 1, "out")
		tk.say(0, &amqp.Flow{NextIncomingID: amqp.Some(uint32(0)), IncomingWindow: 1000, OutgoingWindow: 1000, Handle: amqp.Some(uint32(0)), DeliveryCount: amqp.Some(uint32(0)), LinkCredit: amqp.Some(uint32(9))})
		want("<- *amqp.Attach", "-> *amqp.Attach", "-> *amqp.Flow", "<- *amqp.Flow")
		large := bytes.Repeat([]byte("large"), minPieceSize) // goes out from where it lies
		m := NewMessage(large, nil)
		defer m.Release()
		var b Batch
		for _, o := range []Outgoing{{Tail: []byte("small")}, {Prefix: []byte("ab"), Message: m, Tail: m.Bytes()}, {Prefix: []byte("abcdefg"), Message: m, Tail: m.Bytes()[:2]}} {
			if _, err := h.snd[0].Send(&o, &b); err != nil {
				t.Fatal(err)
			}
		}
		b.Flush()
		want(`-> *amqp.Transfer 5 "smal"`, fmt.Sprintf(`-> *amqp.Transfer %d "abla"`, len(large)+2), `-> *amqp.Transfer 9 "abcd"`)
		first := transfer(0)
		first.Handle = 1
		tk.say(0, first, []byte("from the peer")...)
		tk.bytes(amqp.AppendHeartbeat(nil))
		want(`<- *amqp.Transfer 13 "from"`, "<- heartbeat")
		tk.say(0, &amqp.Close{})
		want("<- *amqp.Close", "-> *amqp.Close")
		_ = tk.nc.Close()
		synctest.Wait()
		if _, _, ended := trace.Next(1 << 20); !ended {
			t.Error("the trace does not say that the connection is over")
		}
		if _, err := tk.c.Trace(0); !errors.Is(err, ErrClosed) {
			t.Errorf("trace of a connection that is over: %v", err)
		}
		trace.Close()
	})
}

// Who does not take what is traced misses frames, and hears how many; the connection goes on.
func TestTraceThatIsNotTaken(t *testing.T) {
	h := &recorder{credit: 10}
	converse(t, testConfig(), false, h, func(tk *talk) {
		tk.helloSession()
		trace, err := tk.c.Trace(0)
		if err != nil {
			t.Fatal(err)
		}
		const more = 100
		for range (maxTraceFrames + more) / 128 {
			tk.bytes(bytes.Repeat(amqp.AppendHeartbeat(nil), 128))
		}
		tk.bytes(bytes.Repeat(amqp.AppendHeartbeat(nil), (maxTraceFrames+more)%128))
		synctest.Wait()
		first, missed, _ := trace.Next(1000)
		if len(first) != 1000 || missed != 0 {
			t.Errorf("%d frames and %d missed, want the first 1000", len(first), missed)
		}
		frames, missed, _ := trace.Next(1 << 20)
		frames = append(first, frames...)
		if len(frames) != maxTraceFrames || missed != more {
			t.Errorf("%d frames and %d missed, want %d and %d", len(frames), missed, maxTraceFrames, more)
		}
		tk.attachAs(amqp.RoleReceiver, 0, "in")
		if frames, missed, _ = trace.Next(1 << 20); len(frames) != 2 || frames[0].Missed != 0 || missed != 0 {
			t.Errorf("after that: %d frames, %d missed before them and %d behind", len(frames), frames[0].Missed, missed)
		}
		for range MaxTraces - 1 {
			if _, err := tk.c.Trace(0); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := tk.c.Trace(0); !errors.Is(err, ErrLimit) {
			t.Errorf("one trace too many: %v", err)
		}
		trace.Close()
		if _, err := tk.c.Trace(0); err != nil {
			t.Errorf("a trace has ended, and there is no place for another: %v", err)
		}
		tk.attachAs(amqp.RoleReceiver, 1, "more")
		if frames, _, _ := trace.Next(1 << 20); len(frames) > 0 {
			t.Errorf("%d frames came to a trace that was closed", len(frames))
		}
	})
}

// Frames are told apart wherever the parts of their payloads lie.
func TestTraceOfPayloadsInPieces(t *testing.T) {
	trace := &Trace{payload: 12, ready: make(chan struct{}, 1)}
	w := &writer{}
	frame := func(parts ...string) { // those in capitals lie elsewhere
		size := 0
		for _, p := range parts {
			size += len(p)
		}
		w.buf = amqp.AppendTransferFrame(w.buf, 3, &amqp.Transfer{Handle: 1}, size)
		for _, p := range parts {
			if p[0] >= 'a' {
				w.buf = append(w.buf, p...)
			} else {
				w.pieces = append(w.pieces, piece{at: len(w.buf), b: []byte(p)})
			}
		}
	}
	frame("ABC")
	frame("abc", "DEF", "GHI", "jkl", "MNO", "pqr")
	w.buf = amqp.AppendHeartbeat(w.buf)
	frame("xyz")
	frame()
	frame("abc", "DEF")
	w.trace([]*Trace{trace})
	w.buf = w.buf[:len(w.buf)-1] // what is less than it says is no reason to fall
	w.trace(nil)
	var got []string
	frames, _, _ := trace.Next(100)
	for i := range frames {
		got = append(got, traced(t, &frames[i]))
	}
	want := []string{`-> *amqp.Transfer 3 "ABC"`, `-> *amqp.Transfer 18 "abcDEFGHIjkl"`, `-> heartbeat`, `-> *amqp.Transfer 3 "xyz"`, `-> *amqp.Transfer`, `-> *amqp.Transfer 6 "abcDEF"`}
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("got  %q\nwant %q", got, want)
	}
}
