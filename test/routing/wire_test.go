package routing

import (
	"fmt"
	"io"
	"net"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
)

// wire is a client with one link that says and hears single frames: it sends and takes messages that it never holds.
type wire struct {
	nc     net.Conn
	buf    []byte
	from   int // buf[from:] is not taken in yet
	window uint32
	taken  uint32 // transfers
	count  uint32 // deliveries
}

// maxFrame is that of the nodes, and of the wires.
const maxFrame = 64 << 10

// attachWire attaches a link of that role to an address. A receiver has credit, and takes so many frames ahead.
func attachWire(n *proc.Node, role amqp.Role, address string, window uint32, options ...func(*amqp.Attach)) (*wire, error) {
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
	return &amqp.Flow{NextIncomingID: amqp.Some(w.taken), IncomingWindow: w.window, OutgoingWindow: 1 << 30,
		Handle: amqp.Some(uint32(0)), DeliveryCount: amqp.Some(w.count), LinkCredit: amqp.Some(uint32(1))}
}

func (w *wire) say(p amqp.Performative, payload []byte) error {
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

// next is the next frame; its payload is valid until the one after it.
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

// film is a message of so many bytes of body, made and checked piece by piece.
type film struct{ size int64 }

func (f film) head() []byte {
	return []byte{0x00, 0x53, byte(amqp.CodeData), 0xb0, byte(f.size >> 24), byte(f.size >> 16), byte(f.size >> 8), byte(f.size)}
}

// at is the byte at a place of the body.
func (f film) at(i int64) byte { return byte(i ^ i>>8 ^ i>>16 ^ f.size) }

// probe is one that tells whether there is a way.
var probe = film{1}

// shoot sends a film: up to the offset half, where it waits for goOn, and then up to end. It returns the outcome if all is sent; else it aborts it.
func (w *wire) shoot(f film, half, end int64, goOn func() error) (amqp.DeliveryState, error) {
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
				if err := goOn(); err != nil {
					return nil, err
				}
			}
		}
		t.More = sent < f.size
		if err := w.say(t, p); err != nil {
			if told := w.listen(); told != nil {
				return nil, told // why it is closed
			}
			return nil, err
		}
		w.window--
		w.taken++
		p, t = p[:0], &amqp.Transfer{}
	}
	if end < f.size {
		return nil, w.say(&amqp.Transfer{Aborted: true}, nil)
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

// listen takes in a frame that comes to a sender.
func (w *wire) listen() error {
	p, _, err := w.next()
	switch p := p.(type) {
	case *amqp.Flow:
		w.window = p.NextIncomingID.Value + p.IncomingWindow - w.taken
	case *amqp.Detach:
		return p.Error
	}
	return err
}

// slowFor is how much of a message a slow receiver takes slowly: many times what the nodes may have of it. The rest would show the same again.
const slowFor = 64 << 20

// watch takes one message, at a rate in bytes per second (0: as fast as it comes), and counts what has come in seen. It returns io.ErrUnexpectedEOF
// for one that is aborted. A message of one byte in front of it only tells that there is a way.
func (w *wire) watch(f film, rate int64, seen *atomic.Int64) error {
	began := time.Now()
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
			payload = s.Tail() // one that was kept has a header
		}
		for _, b := range payload {
			if at > 0 && b != f.at(at) {
				return fmt.Errorf("byte %d differs", at)
			}
			at++
		}
		seen.Store(max(at, seen.Load()))
		w.taken++
		if !t.More {
			w.count++
		}
		if w.taken%max(w.window/2, 1) == 0 || !t.More {
			if err := w.say(w.flow(), nil); err != nil {
				return err
			}
		}
		if rate > 0 && at <= slowFor {
			time.Sleep(time.Until(began.Add(time.Duration(float64(at) / float64(rate) * float64(time.Second)))))
		}
		switch {
		case t.Aborted:
			return io.ErrUnexpectedEOF
		case t.More:
			continue
		case at != f.size && at != probe.size:
			return fmt.Errorf("%d bytes came of %d", at, f.size)
		}
		err = w.say(&amqp.Disposition{Role: amqp.RoleReceiver, First: id, Last: id, Settled: true, State: amqp.Accepted{}}, nil)
		if err != nil || at == f.size {
			return err
		}
		at, began = -8, time.Now()
	}
}
