//go:build external

package interop

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
)

// goClient is a go-amqp client with the same commands and events as testdata/peer.py.
type goClient struct {
	container string
	ctx       context.Context
	cancel    context.CancelFunc
	wg        sync.WaitGroup
	events    chan event

	mu        sync.Mutex
	conns     map[string]*goamqp.Conn
	sessions  map[string]*goamqp.Session // by link name
	receivers map[string]*goamqp.Receiver
	senders   map[string]*goamqp.Sender
	unsettled map[string]*goamqp.Message // by link name + "\t" + message ID
	closing   map[any]bool               // connections and receivers that the test is closing
}

func startGo(t *testing.T, container string) *peer {
	t.Helper()
	g := &goClient{container: container, events: make(chan event, 1<<12),
		conns: map[string]*goamqp.Conn{}, sessions: map[string]*goamqp.Session{}, receivers: map[string]*goamqp.Receiver{},
		senders: map[string]*goamqp.Sender{}, unsettled: map[string]*goamqp.Message{}, closing: map[any]bool{}}
	g.ctx, g.cancel = context.WithTimeout(t.Context(), 5*timeout)
	t.Cleanup(g.quit)
	return &peer{t: t, name: "go-amqp " + container, command: g.command, events: g.events, exitError: func() string { return "" }}
}

func (g *goClient) command(line string) error {
	words := strings.Split(line, "\t")
	args := map[string]string{}
	for _, w := range words[1:] {
		k, v, _ := strings.Cut(w, "=")
		args[k] = v
	}
	switch words[0] {
	case "connect":
		return g.connect(args)
	case "receiver":
		return g.receiver(args)
	case "sender":
		return g.sender(args)
	case "send":
		return g.send(args)
	case "credit":
		n, _ := strconv.Atoi(args["credit"])
		return g.receivers[args["link"]].IssueCredit(uint32(n))
	case "drain":
		return g.drain(args["link"])
	case "settle":
		return g.settle(args)
	case "detach":
		return g.detach(args["link"], false)
	case "close":
		return g.detach(args["link"], true)
	case "disconnect":
		return g.disconnect(args["conn"])
	case "kinds":
		g.events <- event{Event: "kinds", Kinds: slices.Sorted(maps.Keys(goKinds))}
		return nil
	case "quit":
		g.quit()
		return nil
	}
	return errors.New("unknown operation")
}

func (g *goClient) connect(args map[string]string) error {
	o := &goamqp.ConnOptions{ContainerID: g.container}
	switch args["sasl"] {
	case "anonymous":
		o.SASLType = goamqp.SASLTypeAnonymous()
	case "plain":
		o.SASLType = goamqp.SASLTypePlain(args["user"], args["password"])
	}
	if seconds, err := strconv.Atoi(args["heartbeat"]); err == nil {
		o.IdleTimeout = time.Duration(seconds) * time.Second
	}
	conn, err := goamqp.Dial(g.ctx, args["url"], o)
	if err != nil {
		g.events <- event{Event: "error", Conn: args["conn"], What: "transport error", Condition: conditionOf(err), Text: fmt.Sprint(err)}
		return nil
	}
	g.mu.Lock()
	g.conns[args["conn"]] = conn
	g.mu.Unlock()
	g.wg.Go(func() {
		<-conn.Done()
		g.reportEnd(conn, event{Event: "error", Conn: args["conn"], What: "connection lost"}, conn.Err())
	})
	g.events <- event{Event: "connected", Conn: args["conn"]}
	return nil
}

// session begins a session for a single link. go-amqp can detach without closing only by ending the session, and
// closing the link would delete the subscription.
func (g *goClient) session(args map[string]string) (*goamqp.Session, error) {
	s, err := g.conns[args["conn"]].NewSession(g.ctx, nil)
	g.mu.Lock()
	g.sessions[args["link"]] = s
	g.mu.Unlock()
	return s, err
}

// detach ends the session of link. If closed is set, it closes the link first.
func (g *goClient) detach(link string, closed bool) error {
	g.mu.Lock()
	r, s, session := g.receivers[link], g.senders[link], g.sessions[link]
	g.closing[r] = true
	g.mu.Unlock()
	var err error
	kind := "detached"
	if closed {
		kind = "closed"
		if s != nil {
			err = s.Close(g.ctx)
		} else {
			err = r.Close(g.ctx)
		}
	}
	if err = errors.Join(err, session.Close(g.ctx)); err != nil {
		return err
	}
	g.events <- event{Event: kind, Link: link}
	return nil
}

func (g *goClient) disconnect(name string) error {
	g.mu.Lock()
	conn := g.conns[name]
	g.closing[conn] = true
	for link, r := range g.receivers {
		if g.sessions[link] != nil {
			g.closing[r] = true
		}
	}
	g.mu.Unlock()
	if err := conn.Close(); err != nil {
		return err
	}
	g.events <- event{Event: "disconnected", Conn: name}
	return nil
}

// quit closes all connections, as process exit would, and then the event channel.
func (g *goClient) quit() {
	g.mu.Lock()
	if g.conns == nil {
		g.mu.Unlock()
		return
	}
	conns := g.conns
	g.conns = nil
	for _, c := range conns {
		g.closing[c] = true
	}
	for _, r := range g.receivers {
		g.closing[r] = true
	}
	g.mu.Unlock()
	g.cancel()
	for _, c := range conns {
		c.Close()
	}
	g.wg.Wait()
	close(g.events)
}

// reportEnd reports that a connection or receiver has ended, unless the test closed it.
func (g *goClient) reportEnd(what any, e event, err error) {
	g.mu.Lock()
	expected := g.closing[what]
	g.mu.Unlock()
	if expected {
		return
	}
	e.Condition, e.Text = conditionOf(err), fmt.Sprint(err)
	g.events <- e
}

func (g *goClient) reportError(link, what string, err error) {
	g.events <- event{Event: "error", Link: link, What: what, Condition: conditionOf(err), Text: fmt.Sprint(err)}
}

func conditionOf(err error) string {
	var e *goamqp.Error
	var l *goamqp.LinkError
	var s *goamqp.SessionError
	var c *goamqp.ConnError
	switch {
	case errors.As(err, &l) && l.RemoteErr != nil:
		e = l.RemoteErr
	case errors.As(err, &s) && s.RemoteErr != nil:
		e = s.RemoteErr
	case errors.As(err, &c) && c.RemoteErr != nil:
		e = c.RemoteErr
	case !errors.As(err, &e):
		return ""
	}
	return string(e.Condition)
}
