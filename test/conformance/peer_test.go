//go:build e2e

package conformance

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// peer is the test's end of a connection. It validates every frame that it reads against the rules that apply to all
// frames.
type peer struct {
	t        testing.TB
	nc       net.Conn
	in       []byte  // read but not yet parsed
	held     []frame // frames that arrived while the test waited for another
	maxFrame uint32  // largest frame that the target may send
	remote   *amqp.Open
	sessions map[uint16]*session // by the target's channel
	channel  uint16              // the last channel used by begin
}

// frame is a frame received from the target.
type frame struct {
	channel  uint16
	body     amqp.Performative
	payload  []byte
	returned bool // already returned once, and held because it covers further deliveries
}

func (f frame) String() string {
	return fmt.Sprintf("%T on channel %d: %+v, payload %.40x", f.body, f.channel, f.body, f.payload)
}

// defaultMaxFrame is the tests' max-frame-size. It makes the target split larger messages.
const defaultMaxFrame = 8 << 10

// dial opens a socket.
func dial(t testing.TB) *peer {
	t.Helper()
	nc, err := net.DialTimeout("tcp", target(t), *frameTimeout)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { nc.Close() })
	return &peer{t: t, nc: nc, maxFrame: amqp.MinMaxFrameSize, sessions: map[uint16]*session{}}
}

// writeBytes sends raw bytes.
func (p *peer) writeBytes(parts ...[]byte) {
	p.t.Helper()
	_ = p.nc.SetWriteDeadline(deadline())
	if _, err := p.nc.Write(join(parts...)); err != nil {
		p.t.Fatalf("send: %v", err)
	}
}

// tryWrite is like writeBytes but ignores errors, because the target may have closed the socket.
func (p *peer) tryWrite(parts ...[]byte) {
	_ = p.nc.SetWriteDeadline(deadline())
	_, _ = p.nc.Write(join(parts...))
}

// write sends a frame.
func (p *peer) write(channel uint16, body amqp.Performative) {
	p.t.Helper()
	p.writeBytes(frameBytes(channel, body))
}

func frameBytes(channel uint16, body amqp.Performative, payload ...[]byte) []byte {
	return rawFrame(channel, body.Append(nil), join(payload...))
}

// fill reads until n bytes are buffered. It returns io.EOF at the end of the stream and errTimeout at the deadline.
func (p *peer) fill(n int, until time.Time) error {
	_ = p.nc.SetReadDeadline(until)
	for b := make([]byte, 32<<10); len(p.in) < n; {
		read, err := p.nc.Read(b)
		p.in = append(p.in, b[:read]...)
		switch {
		case read > 0:
		case errors.Is(err, io.EOF), errors.Is(err, syscall.ECONNRESET), errors.Is(err, syscall.EPIPE):
			// A target that closes with unread input resets the connection.
			return io.EOF
		case errors.Is(err, os.ErrDeadlineExceeded):
			return errTimeout
		default:
			return err
		}
	}
	return nil
}

var errTimeout = errors.New("timed out")

// read returns the next frame, which may be empty.
func (p *peer) read(until time.Time) (frame, error) {
	p.t.Helper()
	if err := p.fill(8, until); err != nil {
		return frame{}, err
	}
	size := binary.BigEndian.Uint32(p.in)
	offset := 4 * int(p.in[4])
	switch {
	case bytes.HasPrefix(p.in, []byte("AMQP")):
		p.t.Fatalf("got protocol header %x, want a frame", p.in[:8])
	case size < 8 || offset < 8 || offset > int(size):
		p.t.Fatalf("2.3.1: malformed frame header %x", p.in[:8])
	case p.in[5] != 0:
		p.t.Fatalf("2.3.2: frame of type %d", p.in[5])
	case size > p.maxFrame:
		p.t.Fatalf("2.7.1: frame of %d bytes exceeds max-frame-size %d", size, p.maxFrame)
	}
	if err := p.fill(int(size), until); err != nil {
		return frame{}, err
	}
	f := frame{channel: binary.BigEndian.Uint16(p.in[6:])}
	body := bytes.Clone(p.in[offset:size])
	p.in = p.in[size:]
	if len(body) == 0 {
		return f, nil
	}
	var err error
	if f.body, f.payload, err = amqp.DecodePerformative(body); err != nil {
		p.t.Fatalf("2.3.2: frame body is not a performative: %v: %x", err, body)
	}
	if _, isTransfer := f.body.(*amqp.Transfer); len(f.payload) > 0 && !isTransfer {
		p.t.Fatalf("unexpected payload after %s", f)
	}
	p.track(f)
	return f, nil
}

// next returns the next non-empty frame in arrival order, starting with held frames.
func (p *peer) next() frame {
	p.t.Helper()
	if len(p.held) > 0 {
		f := p.held[0]
		p.held = p.held[1:]
		return f
	}
	return p.readNonEmpty("any frame")
}

// readNonEmpty reads the next non-empty frame from the socket. wanted describes it for the failure message.
func (p *peer) readNonEmpty(wanted string) frame {
	p.t.Helper()
	for until := deadline(); ; {
		f, err := p.read(until)
		if err != nil {
			p.t.Fatalf("waiting for %s: %v", wanted, err)
		}
		if f.body != nil {
			return f
		}
	}
}

// track validates f and updates the session and link state.
func (p *peer) track(f frame) {
	p.t.Helper()
	switch b := f.body.(type) {
	case *amqp.Open:
		if p.remote != nil || f.channel != 0 {
			p.t.Fatalf("2.4.1: open is not the first frame, or not on channel 0: %s", f)
		}
		p.remote = b
	case *amqp.Close:
		p.checkError(b.Error)
	case *amqp.End:
		p.checkError(b.Error)
	case *amqp.Detach:
		p.checkError(b.Error)
	}
	if p.remote == nil {
		p.t.Fatalf("2.4.1: first frame is not an open: %s", f)
	}
	if s := p.sessions[f.channel]; s != nil {
		s.track(f)
	}
}

func (p *peer) checkError(err *amqp.Error) {
	p.t.Helper()
	if err != nil && err.Condition == "" {
		p.t.Fatalf("2.8.14: error without condition: %+v", err)
	}
}

// deadline returns the deadline for a wait that starts now.
func deadline() time.Time { return time.Now().Add(*frameTimeout) }
