//go:build e2e

package isolation

import (
	"bufio"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"net"
	"sync"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
)

// framePayload is the number of message bytes per transfer frame. It fits the server's default frame size.
const framePayload = 60_000

// rawConn is a connection with one session that writes any frames, which no client library would. It obeys credit and
// the session window, so that the server has no protocol error as an excuse to close it. One goroutine may use it.
//
// Its methods report whether the attack can go on: the server may end a link or the connection at any time.
type rawConn struct {
	socket net.Conn
	tally  *tally
	deaf   atomic.Bool // stops reading after the next frame

	nextDelivery uint32
	nextTransfer uint32

	mu          sync.Mutex
	changed     sync.Cond
	closed      bool
	windowEnd   uint32 // the first transfer that the session window does not allow
	byName      map[string]*rawLink
	byHandle    map[uint32]*rawLink // by the server's handle
	transaction []byte              // the ID that the server declared last
}

type rawLink struct {
	handle uint32
	sent   uint32

	// Guarded by rawConn.mu.
	answered  bool
	detached  bool
	creditEnd uint32
}

var containers atomic.Int64

// dialRaw logs in and begins a session. The connection is closed with ctx. It returns nil if the server refuses.
func dialRaw(ctx context.Context, address, user, password string, tally *tally) *rawConn {
	socket, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil
	}
	c := &rawConn{socket: socket, tally: tally, byName: map[string]*rawLink{}, byHandle: map[uint32]*rawLink{}}
	c.changed.L = &c.mu
	context.AfterFunc(ctx, c.close)

	reader := bufio.NewReader(socket)
	if !c.logIn(reader, user, password) {
		c.close()
		return nil
	}
	go c.read(reader)
	c.write(amqp.HeaderAMQP.Append(nil))
	c.frame(&amqp.Open{ContainerID: fmt.Sprint("raw-", containers.Add(1)), MaxFrameSize: 1 << 16, ChannelMax: math.MaxUint16})
	c.frame(newBegin())
	if !c.await(func() bool { return c.windowEnd > 0 }) {
		return nil
	}
	tally.add(connected)
	return c
}

func newBegin() *amqp.Begin {
	return &amqp.Begin{IncomingWindow: math.MaxInt32, OutgoingWindow: math.MaxInt32, HandleMax: math.MaxUint32}
}

func (c *rawConn) logIn(reader *bufio.Reader, user, password string) bool {
	init := &amqp.SASLInit{Mechanism: "PLAIN", InitialResponse: []byte("\x00" + user + "\x00" + password)}
	c.write(amqp.AppendSASLFrame(amqp.HeaderSASL.Append(nil), init))
	reader.Discard(amqp.ProtocolHeaderSize)
	for {
		body, err := readFrame(reader)
		if err != nil {
			return false
		}
		frame, _ := amqp.DecodeSASL(body)
		if outcome, ok := frame.(*amqp.SASLOutcome); ok {
			if outcome.Code != amqp.SASLOK {
				c.tally.add(refused)
			}
			return outcome.Code == amqp.SASLOK
		}
	}
}

func readFrame(reader io.Reader) (body []byte, err error) {
	var header [amqp.FrameHeaderSize]byte
	if _, err := io.ReadFull(reader, header[:]); err != nil {
		return nil, err
	}
	body = make([]byte, binary.BigEndian.Uint32(header[:])-amqp.FrameHeaderSize)
	_, err = io.ReadFull(reader, body)
	return body, err
}

func (c *rawConn) read(reader *bufio.Reader) {
	reader.Discard(amqp.ProtocolHeaderSize)
	for !c.deaf.Load() {
		body, err := readFrame(reader)
		if err != nil {
			c.close()
			return
		}
		// A heartbeat has no performative, and is ignored with the other frames that handle does not know.
		performative, _, _ := amqp.DecodePerformative(body)
		c.handle(performative)
	}
}

func (c *rawConn) handle(performative amqp.Performative) {
	c.mu.Lock()
	defer c.mu.Unlock()
	defer c.changed.Broadcast()
	switch p := performative.(type) {
	case *amqp.Begin:
		if p.RemoteChannel.Value == 0 {
			c.windowEnd = p.IncomingWindow
		}
	case *amqp.Attach:
		link := c.byName[p.Name]
		link.answered = true
		c.byHandle[p.Handle] = link
		if p.Source != nil && p.Target != nil {
			c.tally.add(attached)
		}
	case *amqp.Flow:
		c.windowEnd = p.NextIncomingID.Value + p.IncomingWindow
		if p.Handle.Set {
			c.byHandle[p.Handle.Value].creditEnd = p.DeliveryCount.Value + p.LinkCredit.Value
		}
	case *amqp.Transfer:
		c.tally.add(received)
	case *amqp.Disposition:
		switch state := p.State.(type) {
		case amqp.Declared:
			c.transaction = state.TxnID
		case amqp.Rejected:
			c.tally.refusal(state.Error)
		case amqp.Accepted:
			c.tally.counts[accepted].Add(int64(p.Last-p.First) + 1)
		}
	case *amqp.Detach:
		c.byHandle[p.Handle].detached = true
		c.tally.refusal(p.Error)
	case *amqp.End:
		c.closed = true
		c.tally.refusal(p.Error)
	case *amqp.Close:
		c.closed = true
		c.tally.refusal(p.Error)
	}
}

func (c *rawConn) close() {
	c.socket.Close()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	c.changed.Broadcast()
}

// await waits until condition, which runs under mu, holds. It returns false if the connection has ended.
func (c *rawConn) await(condition func() bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for !c.closed && !condition() {
		c.changed.Wait()
	}
	return !c.closed
}

func (c *rawConn) write(b []byte) bool {
	n, err := c.socket.Write(b)
	c.tally.counts[bytesWritten].Add(int64(n))
	return err == nil
}

func (c *rawConn) frame(p amqp.Performative) bool { return c.write(amqp.AppendFrame(nil, 0, p)) }

// attach attaches a link without waiting for the answer.
func (c *rawConn) attach(a amqp.Attach) *rawLink {
	c.mu.Lock()
	link := &rawLink{handle: uint32(len(c.byName))}
	a.Handle = link.handle
	a.Name = fmt.Sprint("link-", link.handle)
	c.byName[a.Name] = link
	c.mu.Unlock()
	c.frame(&a)
	return link
}

// attachAll attaches n links, and waits for the answers.
func (c *rawConn) attachAll(n int, describe func(i int) amqp.Attach) []*rawLink {
	links := make([]*rawLink, n)
	for i := range links {
		links[i] = c.attach(describe(i))
	}
	for _, link := range links {
		c.await(func() bool { return link.answered })
	}
	return links
}

// grant allows the server to send total messages on each link, counted from its attach.
func (c *rawConn) grant(total uint32, links ...*rawLink) {
	for _, link := range links {
		flow := c.sessionFlow()
		flow.Handle = amqp.Some(link.handle)
		flow.LinkCredit = amqp.Some(total)
		c.frame(flow)
	}
}

func (c *rawConn) sessionFlow() *amqp.Flow {
	return &amqp.Flow{IncomingWindow: math.MaxInt32, OutgoingWindow: math.MaxInt32, NextOutgoingID: c.nextTransfer}
}

// send sends a whole message, without waiting for its outcome.
func (c *rawConn) send(link *rawLink, payload []byte) bool {
	return c.transfer(link, payload, amqp.Transfer{})
}

// transfer is like send, with the state of t. If t.More is set, the message stays unfinished.
func (c *rawConn) transfer(link *rawLink, payload []byte, t amqp.Transfer) bool {
	detached := false
	open := c.await(func() bool {
		detached = link.detached
		return detached || link.sent < link.creditEnd
	})
	if !open || detached {
		return false
	}
	unfinished := t.More
	t.Handle = link.handle
	t.DeliveryID = amqp.Some(c.nextDelivery)
	t.DeliveryTag = binary.BigEndian.AppendUint32(nil, c.nextDelivery)
	t.MessageFormat = amqp.Some[uint32](0)
	c.nextDelivery++
	link.sent++
	for len(payload) > 0 {
		if !c.await(func() bool { return c.nextTransfer < c.windowEnd }) {
			return false
		}
		n := min(len(payload), framePayload)
		t.More = unfinished || n < len(payload)
		if !c.write(append(amqp.AppendTransferFrame(nil, 0, &t, n), payload[:n]...)) {
			return false
		}
		c.nextTransfer++
		payload = payload[n:]
	}
	c.tally.add(sent)
	return true
}

// transact sends n copies of a message in a new transaction, and returns the function that commits it.
func (c *rawConn) transact(address string, n int, payload []byte) (commit func()) {
	control := sender("")
	control.Target = nil
	control.Coordinator = &amqp.Coordinator{}
	coordinator := c.attach(control)
	link := c.attach(sender(address))
	c.send(coordinator, amqp.Declare{}.Message())
	var id []byte
	c.await(func() bool {
		id = c.transaction
		c.transaction = nil
		return id != nil
	})
	for range n {
		if !c.transfer(link, payload, amqp.Transfer{State: amqp.TransactionalState{TxnID: id}}) {
			break
		}
	}
	return func() { c.send(coordinator, amqp.Discharge{TxnID: id}.Message()) }
}

func sender(address string, capabilities ...amqp.Symbol) amqp.Attach {
	return amqp.Attach{
		SndSettleMode:        amqp.SenderMixed,
		Source:               &amqp.Source{},
		Target:               &amqp.Target{Address: address, Capabilities: capabilities},
		InitialDeliveryCount: amqp.Some[uint32](0),
	}
}

// subscriber describes a non-durable receiver. The selector may be empty.
func subscriber(address, selector string) amqp.Attach {
	source := &amqp.Source{Address: address}
	if selector != "" {
		source.Filter = amqp.FilterSet{{Name: "selector", Descriptor: amqp.FilterSelectorName, Value: selector}}
	}
	return amqp.Attach{Role: amqp.RoleReceiver, SndSettleMode: amqp.SenderMixed, Source: source, Target: &amqp.Target{}}
}

func durableSubscriber(address, selector string) amqp.Attach {
	a := subscriber(address, selector)
	a.Source.Durable = amqp.DurabilityUnsettledState
	a.Source.ExpiryPolicy = amqp.ExpireNever
	return a
}
