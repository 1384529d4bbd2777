//go:build e2e

package conformance

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// sendFrames sends a delivery in frames of the given payload sizes, plus one frame for the remainder. change, if not
// nil, modifies the i-th transfer.
func (l *link) sendFrames(message []byte, sizes []int, change func(i int, t *amqp.Transfer)) uint32 {
	l.p.t.Helper()
	l.waitCredit()
	t := l.delivery()
	id := t.DeliveryID.Value
	for i, n := range append(sizes, -1) {
		if n < 0 {
			n = len(message)
		}
		n = min(n, len(message))
		t.More = i < len(sizes)
		if change != nil {
			change(i, t)
		}
		l.transfer(t, message[:n])
		message = message[n:]
		t = &amqp.Transfer{Handle: l.handle}
	}
	return id
}

// 2.6.14: a message may be split into frames at any point, including empty frames.
func TestS2_6_14_MessageInManyFrames(t *testing.T) {
	message := text("a message that is cut in many ways")
	ones := make([]int, len(message))
	for i := range ones {
		ones[i] = 1
	}
	for name, sizes := range map[string][]int{
		"two": {10}, "single bytes": ones, "empty first": {0}, "empty between": {5, 0, 0, 7}, "all in the first": {len(message)},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			snd, rcv := pair(s, 1)
			id := snd.sendFrames(message, sizes, nil)
			g := rcv.receive()
			if !sameText(g.payload, message) {
				t.Fatalf("got %x", g.payload)
			}
			rcv.accept(g)
			snd.wantAccepted(id)
			s.wantQuiet()
		})
	}
}

// 2.7.5 aborted, 2.6.14: an aborted delivery is discarded and settled, and the link stays usable.
func TestS2_7_5_Aborted(t *testing.T) {
	for name, c := range map[string]struct {
		sizes []int
		more  bool
	}{"after one frame": {[]int{5}, false}, "after three": {[]int{1, 0, 9}, false},
		"with more": {[]int{5}, true}, "at once": {nil, false}} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			snd, rcv := pair(s, 2)
			snd.sendFrames(text("never to be seen"), c.sizes, func(i int, t *amqp.Transfer) {
				if i == len(c.sizes) {
					t.Aborted, t.More = true, c.more
				}
			})
			id := snd.send(text("seen"))
			g := rcv.receive()
			if !sameText(g.payload, text("seen")) {
				t.Fatalf("got %x", g.payload)
			}
			rcv.accept(g)
			snd.wantAccepted(id)
			s.wantQuiet()
		})
	}
}

// 2.7.5 resume: the target ignores a resumed delivery that it does not know.
func TestS2_7_5_UnknownResumedDelivery(t *testing.T) {
	s := newSession(t)
	address := freshAddress()
	rcv := s.receiver(address, 2)
	snd := s.attach(amqp.RoleSender, address, func(a *amqp.Attach) {
		a.Unsettled = []amqp.UnsettledDelivery{{Tag: []byte("lost"), State: amqp.Received{}}}
	})
	if len(snd.remote.Unsettled) > 0 {
		t.Fatalf("the target's unsettled map is %v, want it empty", snd.remote.Unsettled)
	}
	snd.sendFrames(text("never to be seen"), []int{4}, func(i int, t *amqp.Transfer) {
		if i == 0 {
			t.DeliveryTag, t.Resume = []byte("lost"), true
		}
	})
	id := snd.send(text("seen"))
	g := rcv.receive()
	if !sameText(g.payload, text("seen")) {
		t.Fatalf("got %x", g.payload)
	}
	rcv.accept(g)
	snd.wantAccepted(id)
	s.wantQuiet()
}

// 2.6.14: frames of messages on different links may be interleaved.
func TestS2_6_14_Interleaved(t *testing.T) {
	s := newSession(t)
	a, fromA := pair(s, 1)
	b, fromB := pair(s, 1)
	a.waitCredit()
	b.waitCredit()
	one, two := text("the message of the one link"), text("and that of the other")
	da, db := a.delivery(), b.delivery()
	da.More, db.More = true, true
	a.transfer(da, one[:4])
	b.transfer(db, two[:7])
	a.transfer(&amqp.Transfer{Handle: a.handle, More: true}, one[4:9])
	b.transfer(&amqp.Transfer{Handle: b.handle}, two[7:])
	a.transfer(&amqp.Transfer{Handle: a.handle}, one[9:])
	if g := fromA.receive(); !sameText(g.payload, one) {
		t.Fatalf("got %x", g.payload)
	}
	if g := fromB.receive(); !sameText(g.payload, two) {
		t.Fatalf("got %x", g.payload)
	}
}

// 2.7.1 max-frame-size, 2.6.14: a message larger than the client's frames arrives intact in several frames.
func TestS2_6_14_SmallClientFrames(t *testing.T) {
	for _, size := range []int{400, 505, 511, 512, 513, 5000, 100_000} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			body := make([]byte, size)
			for i := range body {
				body[i] = byte(i * 7)
			}
			message := described(ulong1(0x75), bin32(string(body)))
			p := connect(t, func(o *amqp.Open) { o.MaxFrameSize = 512 })
			s := p.begin(nil)
			rcv := s.receiver(freshAddress(), 1)
			pub := connect(t, nil).begin(nil).sender(rcv.remote.Source.Address)
			pub.sendFrames(message, repeat(4000, size/4000), nil)
			if g := rcv.receive(); !bytes.HasSuffix(g.payload, message) {
				t.Fatalf("got %d bytes in %d frames", len(g.payload), g.frames)
			}
		})
	}
}

func repeat(n, times int) []int {
	all := make([]int, times)
	for i := range all {
		all[i] = n
	}
	return all
}

// 2.7.3 max-message-size: a message of the advertised size is accepted, and a larger one is refused.
func TestS2_7_3_MaxMessageSizeOfTheTarget(t *testing.T) {
	s := newSession(t)
	snd := s.sender(freshAddress())
	limit := int(snd.remote.MaxMessageSize)
	if limit == 0 || limit > 8<<20 {
		unsupported(t, "a max-message-size that can be reached (it has %d)", limit)
	}
	frames := repeat(int(min(s.p.remote.MaxFrameSize, 64<<10))-100, limit/(60<<10))
	snd.wantAccepted(snd.sendFrames(describedData(limit-8), frames, nil))
	snd.sendFrames(describedData(limit-7), frames, nil)
	snd.wantDetach(amqp.ErrCondMessageSizeExceeded)
}
