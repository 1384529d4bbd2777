package routing

import (
	"fmt"
	"io"
	"net"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// wire is a frame-level client with one link. It sends and receives large messages without holding them in memory.
type wire struct {
	nc        net.Conn
	buf       []byte
	from      int // buf[from:] is unparsed
	window    uint32
	transfers uint32 // transfer frames so far
	count     uint32 // deliveries so far
}

// maxFrame is the max-frame-size of both ends.
const maxFrame = 64 << 10

// attachWire attaches a link with the given role. A receiver gets credit and a session window of window frames.
func attachWire(n *cluster.Node, role amqp.Role, address string, window uint32, options ...func(*amqp.Attach)) (*wire, error) {
	nc, err := net.Dial("tcp", n.AMQP)
	if err != nil {
		return nil, err
	}
	w := &wire{nc: nc, window: window}
	link := &amqp.Attach{Name: "wire", Role: role, SndSettleMode: amqp.SenderUnsettled, Source: &amqp.Source{Address: address}, Target: &amqp.Target{Address: address}}
	if role == amqp.RoleSender {
		link.InitialDeliveryCount = amqp.Some(uint32(0))
	}
	for _, o := range options {
		o(link)
	}
	b := amqp.HeaderAMQP.Append(nil)
	b = amqp.AppendFrame(b, 0, &amqp.Open{ContainerID: nc.LocalAddr().String(), MaxFrameSize: maxFrame})
	b = amqp.AppendFrame(b, 0, &amqp.Begin{IncomingWindow: window, OutgoingWindow: 1 << 30, HandleMax: 1})
	b = amqp.AppendFrame(b, 0, link)
	if role == amqp.RoleReceiver {
		b = amqp.AppendFrame(b, 0, w.flow())
	}
	if _, err := nc.Write(b); err != nil {
		nc.Close()
		return nil, err
	}
	w.buf = make([]byte, 0, 2*maxFrame)
	for len(w.buf) < 8 {
		if err := w.fill(); err != nil {
			nc.Close()
			return nil, err
		}
	}
	w.from = 8
	for {
		p, _, err := w.next()
		if err != nil {
			nc.Close()
			return nil, err
		}
		switch p := p.(type) {
		case *amqp.Attach:
			if role == amqp.RoleReceiver {
				return w, nil
			}
		case *amqp.Flow:
			if p.LinkCredit.Or(0) > 0 {
				w.window = p.IncomingWindow
				return w, nil
			}
		}
	}
}

func (w *wire) flow() *amqp.Flow {
	return &amqp.Flow{NextIncomingID: amqp.Some(w.transfers), IncomingWindow: w.window, OutgoingWindow: 1 << 30,
		Handle: amqp.Some(uint32(0)), DeliveryCount: amqp.Some(w.count), LinkCredit: amqp.Some(uint32(1))}
}

func (w *wire) send(p amqp.Performative, payload []byte) error {
	b := amqp.BeginFrame(make([]byte, 0, len(payload)+100), amqp.FrameAMQP, 0)
	b = append(p.Append(b), payload...)
	_ = w.nc.SetWriteDeadline(time.Now().Add(actor.Timeout))
	_, err := w.nc.Write(amqp.EndFrame(b, 0, 0))
	return err
}

func (w *wire) fill() error {
	if w.from > 0 {
		w.buf = append(w.buf[:0], w.buf[w.from:]...)
		w.from = 0
	}
	_ = w.nc.SetReadDeadline(time.Now().Add(actor.Timeout))
	n, err := w.nc.Read(w.buf[len(w.buf):cap(w.buf)])
	w.buf = w.buf[:len(w.buf)+n]
	if n > 0 {
		return nil
	}
	return err
}

// next returns the next frame. Its payload is valid until the next call.
func (w *wire) next() (amqp.Performative, []byte, error) {
	for {
		f, rest, ok, err := amqp.NextFrame(w.buf[w.from:], maxFrame)
		switch {
		case err != nil:
			return nil, nil, err
		case !ok:
			if err := w.fill(); err != nil {
				return nil, nil, err
			}
			continue
		}
		w.from = len(w.buf) - len(rest)
		if len(f.Body) > 0 {
			return amqp.DecodePerformative(f.Body)
		}
	}
}

// largeMessage is a message with a body of size bytes, which are generated and checked on the fly.
type largeMessage struct{ size int64 }

func (f largeMessage) head() []byte {
	return []byte{0x00, 0x53, byte(amqp.CodeData), 0xb0, byte(f.size >> 24), byte(f.size >> 16), byte(f.size >> 8), byte(f.size)}
}

// at returns byte i of the body.
func (f largeMessage) at(i int64) byte { return byte(i ^ i>>8 ^ i>>16 ^ f.size) }

// probe is a one-byte message that tests for a route.
var probe = largeMessage{1}

// publish sends the first end bytes of a message, and calls atHalf at offset half. It returns the outcome, or aborts
// the message if end is short of its size.
func (w *wire) publish(f largeMessage, half, end int64, atHalf func() error) (amqp.DeliveryState, error) {
	const piece = maxFrame - 512
	p := append(make([]byte, 0, maxFrame), f.head()...)
	t := &amqp.Transfer{DeliveryID: amqp.Some(w.count), DeliveryTag: []byte{byte(w.count)}, MessageFormat: amqp.Some(uint32(0))}
	w.count++
	for sent := int64(0); sent < end; {
		for w.window == 0 {
			if err := w.listen(); err != nil {
				return nil, err
			}
		}
		for len(p) < piece && sent < end {
			p = append(p, f.at(sent))
			if sent++; sent == half {
				if err := atHalf(); err != nil {
					return nil, err
				}
			}
		}
		t.More = sent < f.size
		if err := w.send(t, p); err != nil {
			if reason := w.listen(); reason != nil {
				return nil, reason // the reason for the disconnect
			}
			return nil, err
		}
		w.window--
		w.transfers++
		p, t = p[:0], &amqp.Transfer{}
	}
	if end < f.size {
		return nil, w.send(&amqp.Transfer{Aborted: true}, nil)
	}
	for {
		d, _, err := w.next()
		if err != nil {
			return nil, err
		}
		if d, ok := d.(*amqp.Disposition); ok {
			return d.State, nil
		}
	}
}

// listen handles one frame on a sending link.
func (w *wire) listen() error {
	p, _, err := w.next()
	switch p := p.(type) {
	case *amqp.Flow:
		w.window = p.NextIncomingID.Value + p.IncomingWindow - w.transfers
	case *amqp.Detach:
		return p.Error
	}
	return err
}

// slowFor is how many bytes a slow receiver reads slowly. It is many times the nodes' buffers.
const slowFor = 64 << 20

// receive reads one message at rate bytes per second, or at full speed if rate is 0, and stores its progress in seen.
// It skips probes, and returns io.ErrUnexpectedEOF for an aborted message.
func (w *wire) receive(f largeMessage, rate int64, seen *atomic.Int64) error {
	start := time.Now()
	at := int64(-8)
	var id uint32
	for {
		p, payload, err := w.next()
		if err != nil {
			return err
		}
		t, ok := p.(*amqp.Transfer)
		if !ok {
			continue
		}
		id = t.DeliveryID.Or(id)
		if at < 0 {
			var s amqp.Sections
			if _, err := s.ScanHead(payload); err != nil {
				return err
			}
			payload = s.Tail() // a stored message has a header
		}
		for _, b := range payload {
			if at > 0 && b != f.at(at) {
				return fmt.Errorf("byte %d differs", at)
			}
			at++
		}
		seen.Store(max(at, seen.Load()))
		w.transfers++
		if !t.More {
			w.count++
		}
		if w.transfers%max(w.window/2, 1) == 0 || !t.More {
			if err := w.send(w.flow(), nil); err != nil {
				return err
			}
		}
		if rate > 0 && at <= slowFor {
			time.Sleep(time.Until(start.Add(time.Duration(float64(at) / float64(rate) * float64(time.Second)))))
		}
		switch {
		case t.Aborted:
			return io.ErrUnexpectedEOF
		case t.More:
			continue
		case at != f.size && at != probe.size:
			return fmt.Errorf("got %d of %d bytes", at, f.size)
		}
		err = w.send(&amqp.Disposition{Role: amqp.RoleReceiver, First: id, Last: id, Settled: true, State: amqp.Accepted{}}, nil)
		if err != nil || at == f.size {
			return err
		}
		at, start = -8, time.Now()
	}
}
