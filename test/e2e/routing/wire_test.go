//go:build e2e

package routing

import (
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// wire is a frame-level client with one link. It sends and receives large messages without holding them in memory.
type wire struct {
	*endpointtest.FrameConn
	nc        net.Conn
	window    uint32
	transfers uint32 // transfer frames so far
	count     uint32 // deliveries so far
}

// maxFrame is the max-frame-size of both ends.
const maxFrame = endpointtest.LinkFrameSize

// attachWire attaches a link with the given role. A receiver gets credit and a session window of window frames.
func attachWire(n *cluster.Node, role amqp.Role, address string, window uint32, options ...func(*amqp.Attach)) (*wire, error) {
	link := amqp.Attach{
		Name: "wire", Role: role, SndSettleMode: amqp.SenderUnsettled,
		Source: &amqp.Source{Address: address}, Target: &amqp.Target{Address: address},
	}
	for _, o := range options {
		o(&link)
	}
	nc, err := net.Dial("tcp", n.AMQP)
	if err != nil {
		return nil, err
	}
	w := &wire{FrameConn: endpointtest.NewFrameConn(nc, actor.Timeout), nc: nc, window: window}
	if err := w.attach(link); err != nil {
		nc.Close()
		return nil, err
	}
	return w, nil
}

// attach returns when a sender has credit, or a receiver has its response.
func (w *wire) attach(link amqp.Attach) error {
	if err := w.OpenLink(w.nc.LocalAddr().String(), w.window, link); err != nil {
		return err
	}
	if link.Role == amqp.RoleSender {
		flow, err := w.AwaitCredit()
		if err == nil {
			w.window = flow.IncomingWindow
		}
		return err
	}
	if err := w.grant(); err != nil {
		return err
	}
	_, _, err := endpointtest.Next[*amqp.Attach](w.FrameConn)
	return err
}

// grant renews the session window, and gives credit for one message.
func (w *wire) grant() error {
	return w.Grant(endpointtest.Grant{Frames: w.transfers, Window: w.window, Deliveries: w.count, Credit: 1})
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
		if err := w.Write(t, p); err != nil {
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
		return nil, w.Write(&amqp.Transfer{Aborted: true}, nil)
	}
	d, _, err := endpointtest.Next[*amqp.Disposition](w.FrameConn)
	if err != nil {
		return nil, err
	}
	return d.State, nil
}

// listen handles one frame on a sending link.
func (w *wire) listen() error {
	p, _, err := endpointtest.Next[amqp.Performative](w.FrameConn)
	switch p := p.(type) {
	case *amqp.Flow:
		w.window = p.NextIncomingID.Value + p.IncomingWindow - w.transfers
	case *amqp.Detach:
		return p.Error
	}
	return err
}

var errAborted = errors.New("the message was aborted")

// slowFor is how many bytes a slow receiver reads slowly. It is many times the nodes' buffers.
const slowFor = 64 << 20

// receive reads one message at rate bytes per second, or at full speed if rate is 0, and stores its progress in seen.
// It skips probes, and returns errAborted for an aborted message.
func (w *wire) receive(f largeMessage, rate int64, seen *atomic.Int64) error {
	start := time.Now()
	at := int64(-8)
	var id uint32
	for {
		t, payload, err := endpointtest.Next[*amqp.Transfer](w.FrameConn)
		if err != nil {
			return err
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
			if err := w.grant(); err != nil {
				return err
			}
		}
		if rate > 0 && at <= slowFor {
			time.Sleep(time.Until(start.Add(time.Duration(float64(at) / float64(rate) * float64(time.Second)))))
		}
		switch {
		case t.Aborted:
			return errAborted
		case t.More:
			continue
		case at != f.size && at != probe.size:
			return fmt.Errorf("got %d of %d bytes", at, f.size)
		}
		err = w.Write(&amqp.Disposition{Role: amqp.RoleReceiver, First: id, Last: id, Settled: true, State: amqp.Accepted{}}, nil)
		if err != nil || at == f.size {
			return err
		}
		at, start = -8, time.Now()
	}
}
