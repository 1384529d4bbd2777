//go:build e2e

package conformance

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// The tests that wait for real time run in parallel, after all others.

// 2.4.5: the target sends a frame, if necessary an empty one, within the client's idle timeout. The real threshold is
// twice the advertised value.
func TestS2_4_5_TargetSendsHeartbeats(t *testing.T) {
	t.Parallel()
	const timeOut = time.Second
	p := connect(t, func(o *amqp.Open) { o.IdleTimeOut = uint32(timeOut.Milliseconds()) })
	for i := range 3 {
		if _, err := p.read(time.Now().Add(2 * timeOut)); err != nil {
			t.Fatalf("frame %d did not arrive in time: %v", i, err)
		}
	}
	p.close()
}

// 2.4.5: an idle-time-out of zero is the same as none.
func TestS2_4_5_ZeroIsNoTimeOut(t *testing.T) {
	p := dialHeader(t)
	p.writeBytes(rawFrame(0, composite(0x10, str8("container"), null, null, null, enc{0x43})))
	p.maxFrame = 1 << 31
	want[*amqp.Open](p)
	p.alive(firstChannel)
	p.close()
}

// 2.4.5: the target closes a silent connection with an error.
func TestS2_4_5_SilenceEndsTheConnection(t *testing.T) {
	t.Parallel()
	p := connect(t, nil)
	timeout := p.idleTimeout(t)
	until := time.Now().Add(4*timeout + *frameTimeout)
	for {
		f, err := p.read(until)
		if err != nil {
			t.Fatalf("no close after a long silence: %v", err)
		}
		if c, ok := f.body.(*amqp.Close); ok {
			p.checkCondition("close", c.Error, nil)
			break
		}
	}
	p.tryWrite(frameBytes(0, &amqp.Close{}))
	p.wantNoMore()
}

// 2.4.5: empty frames on any channel keep the connection alive.
func TestS2_4_5_EmptyFramesKeepTheConnection(t *testing.T) {
	t.Parallel()
	p := connect(t, nil)
	timeout := p.idleTimeout(t)
	channels := []uint16{0, firstChannel, min(p.remote.ChannelMax, 100)}
	for i, began := 0, time.Now(); time.Since(began) < 5*timeout/2; i++ {
		p.writeBytes(heartbeat(channels[i%len(channels)]))
		if f, err := p.read(time.Now().Add(timeout / 3)); err != errTimeout && f.body != nil {
			t.Fatalf("got %s", f)
		}
	}
	p.alive(firstChannel)
	p.close()
}

// idleTimeout returns the idle-time-out that the target advertises.
func (p *peer) idleTimeout(t *testing.T) time.Duration {
	t.Helper()
	timeout := time.Duration(p.remote.IdleTimeOut) * time.Millisecond
	if timeout == 0 || timeout > 5*time.Second {
		unsupported(t, "an idle time-out short enough to wait for (it has %v)", timeout)
	}
	return timeout
}

// 2.4.5: empty frames have no other effect, wherever they appear.
func TestS2_4_5_EmptyFramesMeanNothing(t *testing.T) {
	p := connect(t, nil)
	b := defaultBegin()
	p.writeBytes(heartbeat(0), heartbeat(firstChannel), frameBytes(firstChannel, b), heartbeat(firstChannel), heartbeat(0))
	s := p.begun(firstChannel, b)
	snd, rcv := pair(s, 1)
	snd.waitCredit()
	d := snd.delivery()
	d.More = true
	whole := text("between heartbeats")
	p.writeBytes(frameBytes(s.channel, d, whole[:5]), heartbeat(s.channel), heartbeat(0))
	snd.transfer(&amqp.Transfer{Handle: snd.handle}, whole[5:])
	if g := rcv.receive(); !sameText(g.payload, whole) {
		t.Fatalf("got %x", g.payload)
	}
}
