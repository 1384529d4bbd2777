package endpoint

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"reflect"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// testPeer is the remote end of a Conn under test. The test sends and checks frames one by one, inside a synctest
// bubble.
type testPeer struct {
	t    *testing.T
	nc   net.Conn
	c    *Conn
	h    *recorder
	ran  chan error
	stop context.CancelFunc

	mu     sync.Mutex
	in     []byte
	eof    bool
	max    uint32
	header bool // the protocol header has been read
	gate   chan struct{}
}

// frame is a frame received from the Conn.
type frame struct {
	channel uint16
	body    amqp.Performative // nil for a heartbeat
	payload []byte
}

// runScript runs f against a new Conn. The Conn must end by itself or when the peer's socket closes.
func runScript(t *testing.T, cfg Config, isClient bool, h *recorder, f func(peer *testPeer)) {
	t.Helper()
	runScriptWith(t, cfg, isClient, h, h, f)
}

// runScriptHandler is like runScript, for a handler that is not a recorder.
func runScriptHandler(t *testing.T, h Handler, f func(peer *testPeer)) {
	t.Helper()
	runScriptWith(t, Config{}, false, h, &recorder{}, f)
}

func runScriptWith(t *testing.T, cfg Config, isClient bool, handler Handler, h *recorder, f func(peer *testPeer)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		ours, theirs := net.Pipe()
		peer := &testPeer{t: t, nc: theirs, h: h, ran: make(chan error, 1), max: 1 << 20}
		if cfg.ContainerID == "" {
			cfg.ContainerID = "us"
		}
		if cfg.Budget == nil {
			cfg.Budget = NewBudget(1 << 40)
		}
		before := cfg.Budget.Used()
		if isClient {
			peer.c = Client(ours, cfg, handler)
		} else {
			peer.c = Accept(ours, cfg, handler)
		}
		h.t, h.peer = t, peer
		ctx, cancel := context.WithCancel(context.Background())
		peer.stop = cancel
		go func() { peer.ran <- peer.c.Run(ctx) }()
		go peer.read()
		defer cancel()
		defer func() {
			_ = theirs.Close()
			peer.mu.Lock()
			if peer.gate != nil {
				close(peer.gate)
			}
			peer.mu.Unlock()
			synctest.Sleep(time.Minute)
			h.releaseHeld()
			// A leaked goroutine would keep the bubble from ending.
			if n := cfg.Budget.Used(); n != 0 && n != before {
				t.Errorf("%d bytes left in the budget, was %d before", n, before)
			}
		}()
		f(peer)
	})
}

func (peer *testPeer) read() {
	b := make([]byte, 64<<10)
	for {
		n, err := peer.nc.Read(b)
		peer.mu.Lock()
		peer.in = append(peer.in, b[:n]...)
		peer.eof = peer.eof || err != nil
		gate := peer.gate
		peer.mu.Unlock()
		if err != nil {
			return
		}
		if gate != nil {
			<-gate
		}
	}
}

// pauseReading stops the peer's reads, after one more, until resume is called or the script ends.
func (peer *testPeer) pauseReading() (resume func()) {
	peer.mu.Lock()
	defer peer.mu.Unlock()
	gate := make(chan struct{})
	peer.gate = gate
	return sync.OnceFunc(func() {
		peer.mu.Lock()
		defer peer.mu.Unlock()
		peer.gate = nil
		close(gate)
	})
}

// writeBytes writes raw bytes.
func (peer *testPeer) writeBytes(b []byte) {
	peer.t.Helper()
	if _, err := peer.nc.Write(b); err != nil && !errors.Is(err, io.ErrClosedPipe) {
		peer.t.Fatalf("write: %v", err)
	}
}

func frameBytes(channel uint16, p amqp.Performative, payload []byte) []byte {
	b := amqp.BeginFrame(nil, amqp.FrameAMQP, channel)
	b = append(p.Append(b), payload...)
	return amqp.EndFrame(b, 0, 0)
}

// write sends a frame.
func (peer *testPeer) write(channel uint16, p amqp.Performative, payload ...byte) {
	peer.t.Helper()
	peer.writeBytes(frameBytes(channel, p, payload))
}

// next waits until the Conn is idle and returns its next frame, which must exist.
func (peer *testPeer) next() frame {
	peer.t.Helper()
	f, ok := peer.poll()
	if !ok {
		peer.t.Fatalf("no frame received (eof %v)", peer.eof)
	}
	return f
}

func (peer *testPeer) poll() (frame, bool) {
	peer.t.Helper()
	synctest.Wait()
	peer.mu.Lock()
	defer peer.mu.Unlock()
	if !peer.header {
		peer.t.Fatal("header not read")
	}
	f, rest, ok, err := amqp.NextFrame(peer.in, peer.max)
	if err != nil {
		peer.t.Fatal(err)
	}
	if !ok {
		return frame{}, false
	}
	out := frame{channel: f.Channel}
	if len(f.Body) > 0 {
		p, payload, err := amqp.DecodePerformative(append([]byte(nil), f.Body...))
		if err != nil {
			peer.t.Fatal(err)
		}
		out.body, out.payload = p, payload
	}
	peer.in = append([]byte(nil), rest...)
	return out, true
}

// want checks that the next frame is exactly this one.
func (peer *testPeer) want(channel uint16, p amqp.Performative, payload ...byte) {
	peer.t.Helper()
	f := peer.next()
	if f.channel != channel || !reflect.DeepEqual(f.body, roundTrip(peer.t, p)) || string(f.payload) != string(payload) {
		peer.t.Fatalf("got channel %d %s %q\nwant channel %d %s %q", f.channel, show(f.body), f.payload, channel, show(p), payload)
	}
}

// roundTrip encodes and decodes p, which fills in defaults.
func roundTrip(t *testing.T, p amqp.Performative) amqp.Performative {
	t.Helper()
	q, _, err := amqp.DecodePerformative(p.Append(nil))
	if err != nil {
		t.Fatalf("%s: %v", show(p), err)
	}
	return q
}

func show(p amqp.Performative) string { return fmt.Sprintf("%T%+v", p, reflect.ValueOf(p)) }

// wantIdle checks that the Conn has sent no further frame.
func (peer *testPeer) wantIdle() {
	peer.t.Helper()
	if f, ok := peer.poll(); ok {
		peer.t.Fatalf("unexpected frame on channel %d: %s %q", f.channel, show(f.body), f.payload)
	}
}

// wantEOF checks that the socket is closed and nothing is left unread.
func (peer *testPeer) wantEOF() {
	peer.t.Helper()
	peer.wantIdle()
	peer.mu.Lock()
	defer peer.mu.Unlock()
	if !peer.eof {
		peer.t.Fatal("the connection is still open")
	}
}

// wantRun checks that Run has returned, and returns its result.
func (peer *testPeer) wantRun() error {
	peer.t.Helper()
	synctest.Wait()
	select {
	case err := <-peer.ran:
		return err
	default:
		peer.t.Fatal("Run has not returned")
		return nil
	}
}

// wantHeader reads a protocol header from the connection.
func (peer *testPeer) wantHeader(h amqp.ProtocolHeader) {
	peer.t.Helper()
	synctest.Wait()
	peer.mu.Lock()
	defer peer.mu.Unlock()
	if len(peer.in) < 8 {
		peer.t.Fatalf("got %x, want a protocol header", peer.in)
	}
	got, err := amqp.ParseProtocolHeader(peer.in)
	if err != nil || got != h {
		peer.t.Fatalf("got header %v (%v), want %v", got, err, h)
	}
	peer.in = peer.in[8:]
	peer.header = true
}

// skip discards everything received so far.
func (peer *testPeer) skip() {
	synctest.Wait()
	peer.mu.Lock()
	defer peer.mu.Unlock()
	peer.header, peer.in = true, nil
}

// next returns the next performative, which must be of type T.
func next[T amqp.Performative](peer *testPeer) T {
	peer.t.Helper()
	f := peer.next()
	p, ok := f.body.(T)
	if !ok {
		peer.t.Fatalf("got %s, want %T", show(f.body), *new(T))
	}
	return p
}

// hello exchanges protocol headers and opens with a server.
func (peer *testPeer) hello(o *amqp.Open) *amqp.Open {
	peer.t.Helper()
	peer.writeBytes(amqp.HeaderAMQP.Append(nil))
	peer.wantHeader(amqp.HeaderAMQP)
	if o == nil {
		o = &amqp.Open{ContainerID: "them", MaxFrameSize: amqp.DefaultMaxFrameSize, ChannelMax: 65535}
	}
	peer.write(0, o)
	return next[*amqp.Open](peer)
}

// helloSession is hello followed by a session on channel 0.
func (peer *testPeer) helloSession() {
	peer.t.Helper()
	peer.hello(nil)
	peer.begin(0)
}

func (peer *testPeer) begin(channel uint16) *amqp.Begin {
	peer.t.Helper()
	peer.write(channel, &amqp.Begin{IncomingWindow: 1000, OutgoingWindow: 1000, HandleMax: amqp.DefaultHandleMax})
	b := next[*amqp.Begin](peer)
	if b.RemoteChannel != amqp.Some(channel) {
		peer.t.Fatalf("begin has remote-channel %v", b.RemoteChannel)
	}
	return b
}

// attachAs attaches a link and returns the response. role is the peer's role.
func (peer *testPeer) attachAs(role amqp.Role, handle uint32, name string) *amqp.Attach {
	peer.t.Helper()
	peer.write(0, attach(role, handle, name))
	a := next[*amqp.Attach](peer)
	if a.Name != name || a.Role == role {
		peer.t.Fatalf("got %s", show(a))
	}
	return a
}

func attach(role amqp.Role, handle uint32, name string) *amqp.Attach {
	a := &amqp.Attach{
		Name: name, Handle: handle, Role: role, SndSettleMode: amqp.SenderMixed,
		Source: &amqp.Source{Address: "a", ExpiryPolicy: amqp.ExpireSessionEnd},
		Target: &amqp.Target{Address: "a", ExpiryPolicy: amqp.ExpireSessionEnd},
	}
	if role == amqp.RoleSender {
		a.InitialDeliveryCount = amqp.Some(uint32(0))
	}
	return a
}

// transfer returns the first frame of an unsettled delivery on handle 0.
func transfer(id uint32) *amqp.Transfer {
	return &amqp.Transfer{DeliveryID: amqp.Some(id), DeliveryTag: []byte{byte(id)}, MessageFormat: amqp.Some(uint32(0))}
}

// recorder is a Handler that logs its calls and runs the test's hooks.
type recorder struct {
	t     *testing.T
	peer  *testPeer
	mu    sync.Mutex
	calls []string

	credit    uint32 // initial credit of accepted receivers
	snd       []*Sender
	rcv       []*Receiver
	sessions  []*Session
	refs      []DeliveryRef
	delivered [][]byte
	outcomes  []Outcome
	held      []*Message
	hold      bool // retain delivered messages in held

	onOpened      func(c *Conn, o *amqp.Open)
	onBegun       func(s *Session)
	onAttached    func(l Link)
	onDelivered   func(r *Receiver, d *Delivery)
	onStreamEnded func(r *Receiver, st *Stream, complete bool)
	onDetached    func(l Link, d Detached)
	onCredit      func(s *Sender)
	onOutcome     func(s *Sender, o *Outcome)
}

func (h *recorder) record(format string, args ...any) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.calls = append(h.calls, fmt.Sprintf(format, args...))
}

// wantCalls checks the handler calls since the last check.
func (h *recorder) wantCalls(want ...string) {
	h.t.Helper()
	synctest.Wait()
	h.mu.Lock()
	defer h.mu.Unlock()
	if !reflect.DeepEqual(h.calls, want) && len(h.calls)+len(want) > 0 {
		h.t.Fatalf("got handler calls\n%q\nwant\n%q", h.calls, want)
	}
	h.calls = nil
}

func (h *recorder) clearCalls() {
	synctest.Wait()
	h.mu.Lock()
	h.calls = nil
	h.mu.Unlock()
}

// releaseHeld releases the retained messages.
func (h *recorder) releaseHeld() {
	for _, m := range h.held {
		m.Release()
	}
}

func (h *recorder) Opened(c *Conn, o *amqp.Open) {
	h.record("opened %s", o.ContainerID)
	if h.onOpened != nil {
		h.onOpened(c, o)
	}
}

func (h *recorder) Begun(s *Session) {
	h.record("begun")
	h.sessions = append(h.sessions, s)
	if h.onBegun != nil {
		h.onBegun(s)
	}
}

func (h *recorder) Attached(l Link) {
	h.record("attached %s", l.Name())
	switch l := l.(type) {
	case *Sender:
		h.snd = append(h.snd, l)
	case *Receiver:
		h.rcv = append(h.rcv, l)
	}
	if h.onAttached != nil {
		h.onAttached(l)
		return
	}
	if !l.Pending() {
		return
	}
	switch l := l.(type) {
	case *Sender:
		l.Accept(l.AttachResponse())
	case *Receiver:
		l.Accept(l.AttachResponse(), h.credit)
	}
}

func (h *recorder) Delivered(r *Receiver, d *Delivery) {
	if d.Settled {
		h.record("delivered %q settled", d.Message.Bytes())
	} else {
		h.record("delivered %q", d.Message.Bytes())
	}
	h.refs = append(h.refs, d.Ref)
	h.delivered = append(h.delivered, append([]byte(nil), d.Message.Bytes()...))
	if h.hold {
		h.held = append(h.held, d.Message.Retain())
	}
	if h.onDelivered != nil {
		h.onDelivered(r, d)
	}
}

func (h *recorder) PendingWork(*Conn, []byte) {}

func (h *recorder) StreamEnded(r *Receiver, st *Stream, complete bool) {
	h.record("streamed %d complete %v", st.Size(), complete)
	if h.onStreamEnded != nil {
		h.onStreamEnded(r, st, complete)
	}
}

func (h *recorder) SenderState(r *Receiver, ref DeliveryRef, state amqp.DeliveryState, settled bool) {
	h.record("sender state %T settled %v", state, settled)
}

func (h *recorder) Outcome(s *Sender, o *Outcome) {
	h.record("outcome %v %T final %v lost %v sent %v", o.Cookie, o.State, o.Final, o.Lost, o.Sent)
	h.outcomes = append(h.outcomes, *o)
	if h.onOutcome != nil {
		h.onOutcome(s, o)
	}
}

func (h *recorder) Dropped(_ *Sender, n int) { h.record("dropped %d", n) }

func (h *recorder) Credit(s *Sender) {
	h.record("credit %d drain %v", s.Credit(), s.Draining())
	if h.onCredit != nil {
		h.onCredit(s)
	}
}

func (h *recorder) SenderFlow(r *Receiver, properties map[amqp.Symbol]any) {
	h.record("flowed %d %v", r.Available(), properties)
}

func (h *recorder) Drained(r *Receiver) { h.record("drained") }

func (h *recorder) Detached(l Link, d Detached) {
	h.record("detached %s closed %v err %v response %v lost %v", l.Name(), d.Closed, condition(d.Err), d.Response, d.Lost)
	if h.onDetached != nil {
		h.onDetached(l, d)
	}
}

func (h *recorder) Ended(s *Session, err *amqp.Error) { h.record("ended %v", condition(err)) }

func (h *recorder) Closed(c *Conn, err error) {
	var e *amqp.Error
	errors.As(err, &e)
	h.record("closed %v", condition(e))
}

func condition(err *amqp.Error) string {
	if err == nil {
		return "-"
	}
	return string(err.Condition)
}

// Unsettled returns the numbers of unsettled incoming and outgoing deliveries in the session.
func (s *Session) Unsettled() (in, out int) {
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()
	return s.inUnsettled.len(), s.outUnsettled.len()
}
