package routertest

import (
	"fmt"
	"net"
	"slices"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
)

// RawConn is a client connection with one session, which the test drives frame by frame. Any error fails the test.
type RawConn struct {
	T      *testing.T
	Nc     net.Conn
	frames *endpointtest.FrameConn
	NextID uint32 // the next delivery-id
}

// Check ends the test if err is not nil.
func (w *RawConn) Check(err error) {
	w.T.Helper()
	if err != nil {
		w.T.Fatal(err)
	}
}

// Write sends one frame.
func (w *RawConn) Write(p amqp.Performative, payload ...byte) {
	w.T.Helper()
	w.Check(w.frames.Write(p, payload))
}

// AwaitCredit waits for a flow that grants credit.
func (w *RawConn) AwaitCredit() {
	w.T.Helper()
	_, err := w.frames.AwaitCredit()
	w.Check(err)
}

// Begin sends the first frame of a delivery. Part sends the remaining frames.
func (w *RawConn) Begin(payload []byte) {
	w.Write(&amqp.Transfer{DeliveryID: amqp.Some(w.NextID), DeliveryTag: []byte{byte(w.NextID)}, MessageFormat: amqp.Some(uint32(0)),
		More: true}, payload...)
	w.NextID++
}

// Part sends a further frame of the current delivery.
func (w *RawConn) Part(payload []byte, more bool) { w.Write(&amqp.Transfer{More: more}, payload...) }

// SendAllBut starts a delivery, and sends frames of message until at most remaining bytes are left. It returns the unsent bytes.
func (w *RawConn) SendAllBut(message []byte, remaining int) (tail []byte) {
	w.Begin(message[:FrameBytes])
	for message = message[FrameBytes:]; len(message) > remaining; message = message[min(FrameBytes, len(message)):] {
		w.Part(message[:min(FrameBytes, len(message))], true)
	}
	return message
}

// NewRawConn wraps a connection on which nothing has been sent.
func NewRawConn(t *testing.T, nc net.Conn) *RawConn {
	return &RawConn{T: t, Nc: nc, frames: endpointtest.NewFrameConn(nc, Timeout)}
}

// DialRaw connects, begins a session with the given incoming window, and attaches a link with handle 0.
func DialRaw(t *testing.T, r *Router, role amqp.Role, address string, window uint32) *RawConn {
	t.Helper()
	return DialRawSource(t, r, role, &amqp.Source{Address: address}, window)
}

// DialRawSource is like DialRaw, but takes a complete source.
func DialRawSource(t *testing.T, r *Router, role amqp.Role, source *amqp.Source, window uint32) *RawConn {
	t.Helper()
	return DialRawAttach(t, r, &amqp.Attach{Role: role, Source: source, Target: &amqp.Target{Address: source.Address}}, window)
}

// DialRawAttach is like DialRaw, but takes a complete attach frame.
func DialRawAttach(t *testing.T, r *Router, a *amqp.Attach, window uint32) *RawConn {
	t.Helper()
	return DialRawContainer(t, r, func(address net.Addr) string { return fmt.Sprint("wire", address) }, a, window)
}

// DialRawContainer is like DialRawAttach, but calls container with the client's local address to choose the container-id.
func DialRawContainer(t *testing.T, r *Router, container func(net.Addr) string, a *amqp.Attach, window uint32) *RawConn {
	t.Helper()
	nc, err := DialPort(t, r.Config.Clients)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { nc.Close() })
	w := NewRawConn(t, nc)
	a.Name = "wire"
	a.SndSettleMode = amqp.SenderMixed
	w.Check(w.frames.OpenLink(container(nc.LocalAddr()), window, *a))
	if a.Role == amqp.RoleReceiver {
		w.Check(w.frames.Grant(endpointtest.Grant{Window: window, Credit: 10}))
	}
	return w
}

// NextFrame returns the next frame of type T and its payload, skipping all others.
func NextFrame[T amqp.Performative](w *RawConn) (T, []byte) {
	w.T.Helper()
	frame, payload, err := endpointtest.Next[T](w.frames)
	w.Check(err)
	return frame, payload
}

// Large returns an encoded message with a body of size bytes.
func Large(size int) []byte {
	body := make([]byte, size)
	for i := range body {
		body[i] = byte(i >> 8 * 31)
	}
	m := amqp.Message{Data: [][]byte{body}}
	return m.Append(nil)
}

// FrameBytes is the payload size of the frames of a large message.
const FrameBytes = 32 << 10

const capabilitySoleConnection amqp.Symbol = "sole-connection-for-container"

// DialJMS connects, and sends the same open and begin frames as Qpid JMS. user is empty for an anonymous client.
func DialJMS(t *testing.T, r *Router, user, clientID string, properties map[amqp.Symbol]any) *RawConn {
	t.Helper()
	nc, err := DialPort(t, r.Config.Clients)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { nc.Close() })
	var b []byte
	if user != "" {
		init := &amqp.SASLInit{Mechanism: "PLAIN", InitialResponse: []byte("\x00" + user + "\x00" + Password)}
		b = amqp.EndFrame(init.Append(amqp.BeginFrame(amqp.HeaderSASL.Append(b), amqp.FrameSASL, 0)), amqp.ProtocolHeaderSize, 0)
	}
	if _, err := nc.Write(amqp.HeaderAMQP.Append(b)); err != nil {
		t.Fatal(err)
	}
	_ = nc.SetReadDeadline(time.Now().Add(Timeout))
	for last := make([]byte, amqp.ProtocolHeaderSize); string(last) != string(amqp.HeaderAMQP.Append(nil)); { // skip SASL
		last = append(last[1:], 0)
		if _, err := nc.Read(last[len(last)-1:]); err != nil {
			t.Fatal(err)
		}
	}
	w := NewRawConn(t, nc)
	w.Write(&amqp.Open{ContainerID: clientID, MaxFrameSize: 1 << 20, ChannelMax: 32767, Properties: properties,
		DesiredCapabilities: []amqp.Symbol{capabilitySoleConnection, "DELAYED_DELIVERY", "ANONYMOUS-RELAY", "SHARED-SUBS"}})
	w.Write(&amqp.Begin{IncomingWindow: 2047, OutgoingWindow: 1 << 30, HandleMax: 65535})
	return w
}

// Admitted reads the router's open frame, and reports whether the client was admitted. A refusal for any reason other than a
// client ID in use fails the test.
func Admitted(w *RawConn) bool {
	w.T.Helper()
	open, _ := NextFrame[*amqp.Open](w)
	if !slices.Contains(open.OfferedCapabilities, capabilitySoleConnection) {
		w.T.Errorf("offered capabilities %v lack %s", open.OfferedCapabilities, capabilitySoleConnection)
	}
	if open.Properties[endpoint.PropEstablishmentFailed] != true {
		return true
	}
	c, _ := NextFrame[*amqp.Close](w)
	if c.Error == nil || c.Error.Condition != amqp.ErrCondInvalidField || c.Error.Info["invalid-field"] != amqp.Symbol("container-id") {
		w.T.Errorf("refused with %v, want amqp:invalid-field for container-id", c.Error)
	}
	w.Nc.Close()
	return false
}

// ConnectJMS is DialJMS for a client that must be admitted.
func ConnectJMS(t *testing.T, r *Router, user, clientID string) *RawConn {
	t.Helper()
	w := DialJMS(t, r, user, clientID, nil)
	if !Admitted(w) {
		t.Fatalf("client ID %q of user %q was refused at %s", clientID, user, r.Config.Node)
	}
	return w
}

// DialClient connects a client that can send any attach and any payload. The client is closed when the test ends.
func DialClient(t *testing.T, r *Router) *endpointtest.Client {
	t.Helper()
	return DialEndpoint(t, r.Config.Clients.Addr(), endpoint.Config{})
}

// DialEndpoint is like DialClient, for any listener.
func DialEndpoint(t *testing.T, to net.Addr, cfg endpoint.Config) *endpointtest.Client {
	t.Helper()
	nc, err := DialListener(Background(t), to.String())
	if err != nil {
		t.Fatal(err)
	}
	c, err := endpointtest.New(Background(t), nc, cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Abort)
	return c
}

// RawSender attaches a link that sends any bytes as messages.
func RawSender(t *testing.T, c *endpointtest.Client, address string, mode amqp.SenderSettleMode) *endpointtest.Sender {
	t.Helper()
	s, err := c.AttachSender(Background(t), amqp.Attach{SndSettleMode: mode, Source: &amqp.Source{}, Target: &amqp.Target{Address: address}})
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// OutcomeOf sends a payload, and waits for the outcome.
func OutcomeOf(t *testing.T, s *endpointtest.Sender, payload []byte) amqp.DeliveryState {
	t.Helper()
	state, err := s.Transfer(Background(t), endpoint.Outgoing{Tail: payload})
	if err != nil {
		t.Fatalf("no outcome: %v", err)
	}
	return state
}

// AwaitReleased sends messages to an address until one gets the outcome released. The test fails if the sender's link ends.
func AwaitReleased(t *testing.T, s *goamqp.Sender, address string) {
	t.Helper()
	Eventually(t, "a reply is released", func() bool {
		receipt, err := s.SendWithReceipt(Background(t), AddressedTo(address, "reply"), nil)
		if err != nil {
			t.Fatalf("the responder's link has ended: %v", err)
		}
		state, err := receipt.Wait(Background(t))
		if err != nil {
			t.Fatalf("the responder's link has ended: %v", err)
		}
		return Is[*goamqp.StateReleased](state)
	})
}
