package endpoint

import (
	"bytes"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
)

// traced summarizes a traced frame.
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
		t.Fatalf("%x: %v, %d trailing bytes", f.Body, err, len(rest))
	}
	text := fmt.Sprintf("%s %T", direction, p)
	if f.Payload > 0 {
		text += fmt.Sprintf(" %d %q", f.Payload, f.Head)
	}
	return text
}

// A trace captures frames in both directions, the size and first bytes of payloads, and the end of the connection.
func TestTraceCapturesFramesInBothDirectionsUntilTheEnd(t *testing.T) {
	h := &recorder{credit: 10}
	runScript(t, testConfig(), false, h, func(peer *testPeer) {
		peer.helloSession()
		trace, err := peer.c.Trace(4)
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
		peer.attachAs(amqp.RoleReceiver, 0, "in")
		want("<- *amqp.Attach", "-> *amqp.Attach")
		peer.attachAs(amqp.RoleSender, 1, "out")
		peer.write(0, &amqp.Flow{NextIncomingID: amqp.Some(uint32(0)), IncomingWindow: 1000,
			OutgoingWindow: 1000, Handle: amqp.Some(uint32(0)), DeliveryCount: amqp.Some(uint32(0)), LinkCredit: amqp.Some(uint32(9))})
		want("<- *amqp.Attach", "-> *amqp.Attach", "-> *amqp.Flow", "<- *amqp.Flow")
		large := bytes.Repeat([]byte("large"), minPieceSize) // large enough to be written in place
		m := NewMessage(large, nil)
		defer m.Release()
		var b Batch
		for _, o := range []Outgoing{{Tail: []byte("small")}, {Prefix: []byte("ab"), Message: m, Tail: m.Bytes()},
			{Prefix: []byte("abcdefg"), Message: m, Tail: m.Bytes()[:2]}} {
			if _, err := h.snd[0].Send(&o, &b); err != nil {
				t.Fatal(err)
			}
		}
		b.Flush()
		want(`-> *amqp.Transfer 5 "smal"`, fmt.Sprintf(`-> *amqp.Transfer %d "abla"`, len(large)+2), `-> *amqp.Transfer 9 "abcd"`)
		first := transfer(0)
		first.Handle = 1
		peer.write(0, first, []byte("from the peer")...)
		peer.writeBytes(amqp.AppendHeartbeat(nil))
		want(`<- *amqp.Transfer 13 "from"`, "<- heartbeat")
		peer.write(0, &amqp.Close{})
		want("<- *amqp.Close", "-> *amqp.Close")
		_ = peer.nc.Close()
		synctest.Wait()
		if _, _, ended := trace.Next(1 << 20); !ended {
			t.Error("the trace did not report the end of the connection")
		}
		if _, err := peer.c.Trace(0); !errors.Is(err, ErrClosed) {
			t.Errorf("Trace on a closed connection: got %v, want ErrClosed", err)
		}
		trace.Close()
	})
}

// A trace that is not read drops and counts frames, and does not stall the connection.
func TestTracesAreBoundedAndCountTheFramesTheyMiss(t *testing.T) {
	h := &recorder{credit: 10}
	runScript(t, testConfig(), false, h, func(peer *testPeer) {
		peer.helloSession()
		trace, err := peer.c.Trace(0)
		if err != nil {
			t.Fatal(err)
		}
		const more = 100
		for range (maxTraceFrames + more) / 128 {
			peer.writeBytes(bytes.Repeat(amqp.AppendHeartbeat(nil), 128))
		}
		peer.writeBytes(bytes.Repeat(amqp.AppendHeartbeat(nil), (maxTraceFrames+more)%128))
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
		peer.attachAs(amqp.RoleReceiver, 0, "in")
		if frames, missed, _ = trace.Next(1 << 20); len(frames) != 2 || frames[0].Dropped != 0 || missed != 0 {
			t.Errorf("after the overflow: got %d frames, %d missed before and %d after; want 2, 0, 0",
				len(frames), frames[0].Dropped, missed)
		}
		for range MaxTraces - 1 {
			if _, err := peer.c.Trace(0); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := peer.c.Trace(0); !errors.Is(err, ErrLimit) {
			t.Errorf("Trace beyond MaxTraces: got %v, want ErrLimit", err)
		}
		trace.Close()
		if _, err := peer.c.Trace(0); err != nil {
			t.Errorf("Trace after closing another: %v", err)
		}
		peer.attachAs(amqp.RoleReceiver, 1, "more")
		if frames, _, _ := trace.Next(1 << 20); len(frames) > 0 {
			t.Errorf("a closed trace captured %d frames", len(frames))
		}
	})
}

// The trace finds frame boundaries however payloads are split between buf and pieces.
func TestTraceFindsFramesHoweverPayloadsAreSplit(t *testing.T) {
	trace := &Trace{payload: 12, ready: make(chan struct{}, 1)}
	w := &writer{}
	frame := func(parts ...string) { // upper-case parts become pieces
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
	w.buf = w.buf[:len(w.buf)-1] // a truncated frame must not cause a panic
	w.trace(nil)
	var got []string
	frames, _, _ := trace.Next(100)
	for i := range frames {
		got = append(got, traced(t, &frames[i]))
	}
	want := []string{`-> *amqp.Transfer 3 "ABC"`, `-> *amqp.Transfer 18 "abcDEFGHIjkl"`,
		`-> heartbeat`, `-> *amqp.Transfer 3 "xyz"`, `-> *amqp.Transfer`, `-> *amqp.Transfer 6 "abcDEF"`}
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("got  %q\nwant %q", got, want)
	}
}
