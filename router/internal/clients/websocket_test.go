package clients_test

import (
	"context"
	"fmt"
	"net/http/httptest"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"
	wslib "github.com/coder/websocket"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/router/websocket"
)

// withWebSockets starts a WebSocket listener, and returns its URL and the option that gives it to a router.
func withWebSockets(t *testing.T) (url string, change func(*router.Config)) {
	t.Helper()
	var l *websocket.Listener
	s := httptest.NewUnstartedServer(nil)
	l = websocket.New(s.Listener.Addr(), nil)
	s.Config.Handler = l
	s.Start()
	t.Cleanup(func() { // runs after the router has stopped
		s.Close()
		l.Wait()
	})
	return "ws" + strings.TrimPrefix(s.URL, "http") + "/amqp", func(c *router.Config) { c.WebSocketClients = l }
}

func dialWebSocket(t *testing.T, url string) *wslib.Conn {
	t.Helper()
	ws, _, err := wslib.Dial(Background(t), url, &wslib.DialOptions{Subprotocols: []string{websocket.Subprotocol}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { ws.CloseNow() })
	return ws
}

// overWebSocket opens an AMQP connection over a WebSocket.
func overWebSocket(t *testing.T, url string, o *goamqp.ConnOptions) (*goamqp.Conn, error) {
	t.Helper()
	conn, err := goamqp.NewConn(Background(t), wslib.NetConn(context.Background(), dialWebSocket(t, url), wslib.MessageBinary), o)
	if err == nil {
		t.Cleanup(func() { conn.Close() })
	}
	return conn, err
}

// A WebSocket client exchanges small and large messages with a TCP client.
func TestWebSocketClientExchangesMessagesWithATCPClient(t *testing.T) {
	url, change := withWebSockets(t)
	r := Start(t, change)[0]
	conn, err := overWebSocket(t, url, &goamqp.ConnOptions{SASLType: goamqp.SASLTypeAnonymous()})
	if err != nil {
		t.Fatal(err)
	}
	s, err := conn.NewSession(Background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	wsReceiver, err := s.NewReceiver(Background(t), "there", &goamqp.ReceiverOptions{Credit: 10})
	if err != nil {
		t.Fatal(err)
	}
	wsSender, err := s.NewSender(Background(t), "back", nil)
	if err != nil {
		t.Fatal(err)
	}
	tcpReceiver, tcpSender := Receiver(t, r, "back", 10), Sender(t, r, "there", nil)
	for i, size := range []int{0, 1, 4095, 64 << 10, 3 << 20} {
		body := strings.Repeat(string(rune('a'+i)), size)
		for to, from := range map[*goamqp.Receiver]*goamqp.Sender{wsReceiver: tcpSender, tcpReceiver: wsSender} {
			sent := make(chan error, 1)
			go func() { sent <- from.Send(Background(t), goamqp.NewMessage([]byte(body)), nil) }()
			m := Receive(t, to)
			if Text(m) != body {
				t.Errorf("received %d bytes, want %d", len(Text(m)), size)
			}
			if err := to.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
			if err := <-sent; err != nil {
				t.Fatalf("%d bytes: %v", size, err)
			}
		}
	}
}

// WebSocket clients count against the connection limit, and get the reason when they are refused.
func TestG07WebSocketsAreCapped(t *testing.T) {
	url, change := withWebSockets(t)
	r := Start(t, func(c *router.Config) { change(c); c.MaxConnections = 1 })[0]
	conn, err := overWebSocket(t, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	second, err := overWebSocket(t, url, nil)
	if err == nil {
		_, err = second.NewSession(Background(t), nil)
	}
	if e := RemoteError(err); e == nil || e.Condition != goamqp.ErrCondResourceLimitExceeded ||
		!strings.Contains(e.Description, "amqp.max-connections") {
		t.Errorf("connection above the limit: got %v", err)
	}
	if _, err := conn.NewSession(Background(t), nil); err != nil {
		t.Errorf("connection within the limit: %v", err)
	}
	conn.Close()
	Eventually(t, "the slot is released", func() bool { return r.Ledger().Total(account.Connections) == 0 })
}

// A router that stops closes the AMQP connections of WebSocket clients, and then their WebSockets.
func TestShutdownClosesWebSockets(t *testing.T) {
	url, change := withWebSockets(t)
	r := Build(t, change)[0]
	ctx, stop := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- r.Run(ctx) }()
	conn, err := overWebSocket(t, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	silent := dialWebSocket(t, url) // sends nothing
	Eventually(t, "both clients are connected", func() bool { return r.Ledger().Total(account.Connections) == 1 && r.Clients.Testing().Sockets() == 2 })
	stop()
	<-conn.Done()
	if e := RemoteError(conn.Err()); e == nil || e.Condition != goamqp.ErrCondConnectionForced {
		t.Errorf("the client got %v, want amqp:connection:forced", conn.Err())
	}
	if _, _, err := silent.Read(Background(t)); wslib.CloseStatus(err) != wslib.StatusNormalClosure {
		t.Errorf("the silent client got %v, want a normal closure", err)
	}
	if err := <-done; err != nil {
		t.Error(err)
	}
}

// AMQP's own TLS negotiation is not allowed over WebSockets (WSB 5).
func TestTLSHeaderIsRefusedOverWebSockets(t *testing.T) {
	url, change := withWebSockets(t)
	Start(t, change)
	ws := dialWebSocket(t, url)
	if err := ws.Write(Background(t), wslib.MessageBinary, amqp.HeaderTLS.Append(nil)); err != nil {
		t.Fatal(err)
	}
	_, b, err := ws.Read(Background(t))
	if err != nil {
		t.Fatal(err)
	}
	if h, err := amqp.ParseProtocolHeader(b); err != nil || h != amqp.HeaderAMQP {
		t.Errorf("got header %v, %v, want the AMQP header", h, err)
	}
	if _, _, err := ws.Read(Background(t)); wslib.CloseStatus(err) != wslib.StatusNormalClosure {
		t.Errorf("got %v, want a normal closure", err)
	}
}

// publisherFrames returns the bytes that a publisher sends before and after it waits for credit.
func publisherFrames(body string) (first, second []byte) {
	first = amqp.HeaderSASL.Append(nil)
	first = amqp.AppendSASLFrame(first, &amqp.SASLInit{Mechanism: "ANONYMOUS"})
	first = amqp.HeaderAMQP.Append(first)
	first = amqp.AppendFrame(first, 0, &amqp.Open{ContainerID: "them"})
	first = amqp.AppendFrame(first, 0, &amqp.Begin{IncomingWindow: 100, OutgoingWindow: 100, HandleMax: 10})
	first = amqp.AppendFrame(first, 0, &amqp.Attach{Name: "out", Role: amqp.RoleSender,
		InitialDeliveryCount: amqp.Some[uint32](0), Source: &amqp.Source{}, Target: &amqp.Target{Address: "split"}})
	m := amqp.Message{Data: [][]byte{[]byte(body)}}
	payload := m.Append(nil)
	second = append(amqp.AppendTransferFrame(nil, 0, &amqp.Transfer{DeliveryID: amqp.Some[uint32](0), DeliveryTag: []byte{1}},
		len(payload)), payload...)
	second = amqp.AppendFrame(second, 0, &amqp.Close{})
	return first, second
}

// publishOverWebSocket publishes one message, using write to frame the bytes, and returns when the router has answered
// the close.
func publishOverWebSocket(t *testing.T, url, name string, write func(ws *wslib.Conn, b []byte)) {
	t.Helper()
	first, second := publisherFrames("x")
	ws := dialWebSocket(t, url)
	defer ws.CloseNow()
	write(ws, first)
	var have []byte
	headers := 2
	flowed := false
	for {
		_, b, err := ws.Read(Background(t))
		if err != nil {
			t.Fatalf("%s: read before the close: %v", name, err)
		}
		have = append(have, b...)
		for {
			if headers > 0 && len(have) >= amqp.ProtocolHeaderSize && string(have[:4]) == "AMQP" {
				have, headers = have[amqp.ProtocolHeaderSize:], headers-1
			}
			f, rest, ok, err := amqp.NextFrame(have, 1<<20)
			if err != nil {
				t.Fatal(err)
			}
			if !ok {
				break
			}
			have = append([]byte(nil), rest...)
			if f.Type != amqp.FrameAMQP || len(f.Body) == 0 {
				continue
			}
			p, _, err := amqp.DecodePerformative(f.Body)
			if err != nil {
				t.Fatal(err)
			}
			switch p := p.(type) {
			case *amqp.Flow:
				if p.LinkCredit.Set && !flowed {
					flowed = true
					write(ws, second)
				}
			case *amqp.Close:
				if p.Error != nil || !flowed {
					t.Fatalf("%s: closed with %v", name, p.Error)
				}
				return
			}
		}
	}
}

// The AMQP byte stream may be split anywhere, into WebSocket messages and into fragments.
func TestWebSocketMessagesSplitAnywhere(t *testing.T) {
	url, change := withWebSockets(t)
	r := Start(t, change)[0]
	got := Receiver(t, r, "split", 1000)
	Reaches(t, r, "split", 1)
	one := func(ws *wslib.Conn, b []byte) {
		if err := ws.Write(Background(t), wslib.MessageBinary, b); err != nil {
			t.Error(err)
		}
	}
	fragments := func(ws *wslib.Conn, pieces ...[]byte) {
		w, err := ws.Writer(Background(t), wslib.MessageBinary)
		if err != nil {
			t.Error(err)
			return
		}
		for _, p := range pieces {
			if _, err := w.Write(p); err != nil {
				t.Error(err)
			}
		}
		if err := w.Close(); err != nil {
			t.Error(err)
		}
	}
	published := 0
	play := func(name string, write func(ws *wslib.Conn, b []byte)) {
		t.Helper()
		if t.Failed() {
			return
		}
		publishOverWebSocket(t, url, name, write)
		published++
		if m := Receive(t, got); Text(m) != "x" {
			t.Fatalf("%s: received %q", name, Text(m))
		} else if err := got.AcceptMessage(Background(t), m); err != nil {
			t.Fatal(err)
		}
	}
	first, second := publisherFrames("x")
	for i := 1; i < max(len(first), len(second)); i++ {
		split := func(b []byte) int { return min(i, len(b)-1) }
		play(fmt.Sprint("messages split at ", i), func(ws *wslib.Conn, b []byte) {
			one(ws, b[:split(b)])
			one(ws, b[split(b):])
		})
		play(fmt.Sprint("fragments split at ", i), func(ws *wslib.Conn, b []byte) {
			fragments(ws, b[:split(b)], nil, b[split(b):])
		})
	}
	play("single bytes", func(ws *wslib.Conn, b []byte) {
		for i := range b {
			one(ws, b[i:i+1])
		}
	})
	play("empty messages between", func(ws *wslib.Conn, b []byte) {
		one(ws, nil)
		one(ws, b[:10])
		one(ws, nil)
		one(ws, b[10:])
	})
	if published < 2*len(first) {
		t.Errorf("only %d cases ran", published)
	}
}
