package router

import (
	"context"
	"fmt"
	"net/http/httptest"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"
	wslib "github.com/coder/websocket"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/websocket"
)

// withWebSockets has clients come to a router by WebSocket, too. It returns where.
func withWebSockets(t *testing.T) (url string, change func(*Config)) {
	t.Helper()
	var l *websocket.Listener
	s := httptest.NewUnstartedServer(nil)
	l = websocket.New(s.Listener.Addr(), nil)
	s.Config.Handler = l
	s.Start()
	t.Cleanup(func() { // when the router has stopped
		s.Close()
		l.Wait()
	})
	return "ws" + strings.TrimPrefix(s.URL, "http") + "/amqp", func(c *Config) { c.WebSocketClients = l }
}

func dialWebSocket(t *testing.T, url string) *wslib.Conn {
	t.Helper()
	ws, _, err := wslib.Dial(background(t), url, &wslib.DialOptions{Subprotocols: []string{websocket.Subprotocol}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { ws.CloseNow() })
	return ws
}

// overWebSocket is a client that has come by WebSocket.
func overWebSocket(t *testing.T, url string, o *goamqp.ConnOptions) (*goamqp.Conn, error) {
	t.Helper()
	conn, err := goamqp.NewConn(background(t), wslib.NetConn(context.Background(), dialWebSocket(t, url), wslib.MessageBinary), o)
	if err == nil {
		t.Cleanup(func() { conn.Close() })
	}
	return conn, err
}

// A client by WebSocket is a client like others: it exchanges large and small messages with one by TCP.
func TestWebSocketClient(t *testing.T) {
	url, change := withWebSockets(t)
	r := start(t, change)[0]
	conn, err := overWebSocket(t, url, &goamqp.ConnOptions{SASLType: goamqp.SASLTypeAnonymous()})
	if err != nil {
		t.Fatal(err)
	}
	s, err := conn.NewSession(background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	there, err := s.NewReceiver(background(t), "there", &goamqp.ReceiverOptions{Credit: 10})
	if err != nil {
		t.Fatal(err)
	}
	back, err := s.NewSender(background(t), "back", nil)
	if err != nil {
		t.Fatal(err)
	}
	open, out := receiver(t, r, "back", 10), sender(t, r, "there", nil)
	for i, size := range []int{0, 1, 4095, 64 << 10, 3 << 20} {
		body := strings.Repeat(string(rune('a'+i)), size)
		for to, from := range map[*goamqp.Receiver]*goamqp.Sender{there: out, open: back} {
			sent := make(chan error, 1)
			go func() { sent <- from.Send(background(t), goamqp.NewMessage([]byte(body)), nil) }()
			m := receive(t, to)
			if text(m) != body {
				t.Errorf("%d bytes have come, not %d", len(text(m)), size)
			}
			if err := to.AcceptMessage(background(t), m); err != nil {
				t.Fatal(err)
			}
			if err := <-sent; err != nil {
				t.Fatalf("%d bytes: %v", size, err)
			}
		}
	}
}

// The caps are those of all clients, and who is one too many is told.
func TestG07WebSocketsAreCapped(t *testing.T) {
	url, change := withWebSockets(t)
	r := start(t, func(c *Config) { change(c); c.MaxConnections = 1 })[0]
	conn, err := overWebSocket(t, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	second, err := overWebSocket(t, url, nil)
	if err == nil {
		_, err = second.NewSession(background(t), nil)
	}
	if e := remoteError(err); e == nil || e.Condition != goamqp.ErrCondResourceLimitExceeded || !strings.Contains(e.Description, "amqp.max-connections") {
		t.Errorf("one connection too many: %v", err)
	}
	if _, err := conn.NewSession(background(t), nil); err != nil {
		t.Errorf("the one that was taken: %v", err)
	}
	conn.Close()
	eventually(t, "there is a place again", func() bool { return r.limits.connections.used.Load() == 0 })
}

// A router that stops lets clients by WebSocket go as it does others; their WebSockets are closed behind AMQP's connection.
func TestWebSocketsAreLetGo(t *testing.T) {
	url, change := withWebSockets(t)
	r := build(t, change)[0]
	ctx, stop := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- r.Run(ctx) }()
	conn, err := overWebSocket(t, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	silent := dialWebSocket(t, url) // says nothing
	eventually(t, "both are here", func() bool { return r.limits.connections.used.Load() == 1 && r.drainer.count() == 2 })
	stop()
	<-conn.Done()
	if e := remoteError(conn.Err()); e == nil || e.Condition != goamqp.ErrCondConnectionForced {
		t.Errorf("a client is told %v", conn.Err())
	}
	if _, _, err := silent.Read(background(t)); wslib.CloseStatus(err) != wslib.StatusNormalClosure {
		t.Errorf("one that has said nothing is told %v", err)
	}
	if err := <-done; err != nil {
		t.Error(err)
	}
}

// AMQP's own TLS is not for WebSockets (WSB 5).
func TestNoTLSHeaderInWebSockets(t *testing.T) {
	url, change := withWebSockets(t)
	start(t, change)
	ws := dialWebSocket(t, url)
	if err := ws.Write(background(t), wslib.MessageBinary, amqp.HeaderTLS.Append(nil)); err != nil {
		t.Fatal(err)
	}
	_, b, err := ws.Read(background(t))
	if err != nil {
		t.Fatal(err)
	}
	if h, err := amqp.ParseProtocolHeader(b); err != nil || h != amqp.HeaderAMQP {
		t.Errorf("answered by %v %v", h, err)
	}
	if _, _, err := ws.Read(background(t)); wslib.CloseStatus(err) != wslib.StatusNormalClosure {
		t.Errorf("and then %v", err)
	}
}

// frames of a publisher: up to where it waits for credit, and from there on.
func publishing(body string) (first, second []byte) {
	first = amqp.HeaderSASL.Append(nil)
	first = amqp.AppendSASLFrame(first, &amqp.SASLInit{Mechanism: "ANONYMOUS"})
	first = amqp.HeaderAMQP.Append(first)
	first = amqp.AppendFrame(first, 0, &amqp.Open{ContainerID: "them"})
	first = amqp.AppendFrame(first, 0, &amqp.Begin{IncomingWindow: 100, OutgoingWindow: 100, HandleMax: 10})
	first = amqp.AppendFrame(first, 0, &amqp.Attach{Name: "out", Role: amqp.RoleSender, InitialDeliveryCount: amqp.Some[uint32](0), Source: &amqp.Source{}, Target: &amqp.Target{Address: "split"}})
	m := amqp.Message{Data: [][]byte{[]byte(body)}}
	payload := m.Append(nil)
	second = append(amqp.AppendTransferFrame(nil, 0, &amqp.Transfer{DeliveryID: amqp.Some[uint32](0), DeliveryTag: []byte{1}}, len(payload)), payload...)
	second = amqp.AppendFrame(second, 0, &amqp.Close{})
	return first, second
}

// publish plays a publisher to a router, whose bytes are in the given messages, and returns when it has been answered to the end.
func publish(t *testing.T, url, name string, write func(ws *wslib.Conn, b []byte)) {
	t.Helper()
	first, second := publishing("x")
	ws := dialWebSocket(t, url)
	defer ws.CloseNow()
	write(ws, first)
	var have []byte
	headers := 2
	flowed := false
	for {
		_, b, err := ws.Read(background(t))
		if err != nil {
			t.Fatalf("%s: before it was answered to the end: %v", name, err)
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

// AMQP's bytes may be cut anywhere: into messages, and into fragments of a message.
func TestWebSocketMessagesCutAnywhere(t *testing.T) {
	url, change := withWebSockets(t)
	r := start(t, change)[0]
	got := receiver(t, r, "split", 1000)
	reaches(t, r, "split", 1)
	one := func(ws *wslib.Conn, b []byte) {
		if err := ws.Write(background(t), wslib.MessageBinary, b); err != nil {
			t.Error(err)
		}
	}
	fragments := func(ws *wslib.Conn, pieces ...[]byte) {
		w, err := ws.Writer(background(t), wslib.MessageBinary)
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
		publish(t, url, name, write)
		published++
		if m := receive(t, got); text(m) != "x" {
			t.Fatalf("%s: received %q", name, text(m))
		} else if err := got.AcceptMessage(background(t), m); err != nil {
			t.Fatal(err)
		}
	}
	first, second := publishing("x")
	for i := 1; i < max(len(first), len(second)); i++ {
		cut := func(b []byte) int { return min(i, len(b)-1) }
		play(fmt.Sprint("messages cut at ", i), func(ws *wslib.Conn, b []byte) {
			one(ws, b[:cut(b)])
			one(ws, b[cut(b):])
		})
		play(fmt.Sprint("fragments cut at ", i), func(ws *wslib.Conn, b []byte) {
			fragments(ws, b[:cut(b)], nil, b[cut(b):])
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
		t.Errorf("only %d were played", published)
	}
}
