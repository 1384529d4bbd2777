package node

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func (r *testNode) dial(ctx context.Context, container string) *goamqp.Session {
	r.t.Helper()
	conn, err := goamqp.Dial(ctx,
		"amqp://"+r.clientListener.Addr().String(),
		&goamqp.ConnOptions{ContainerID: container, SASLType: goamqp.SASLTypeAnonymous()})
	if err != nil {
		r.t.Fatal(err)
	}
	r.t.Cleanup(func() { conn.Close() })
	s, err := conn.NewSession(ctx, nil)
	if err != nil {
		r.t.Fatal(err)
	}
	return s
}

// The API pages through connections and links, shows and closes a connection, and explains invalid requests.
func TestAPIListsAndClosesConnections(t *testing.T) {
	t.Parallel()
	n := start(t)
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	var none admin.Connections
	if code := n.call("GET", admin.PathConnections, "", &none); code != 200 || none.Connections == nil {
		t.Errorf("without connections: got %d %+v, want an empty list", code, none)
	}
	for i := range 3 {
		s := n.dial(ctx, fmt.Sprint("client-", i))
		for k := range 2 {
			if _, err := s.NewSender(ctx, fmt.Sprintf("orders.%d", k), &goamqp.SenderOptions{Name: fmt.Sprint("link-", k)}); err != nil {
				t.Fatal(err)
			}
		}
	}
	var ids, links []string
	for path := admin.PathConnections + "?limit=2"; path != ""; {
		var page admin.Connections
		if code := n.call("GET", path, "", &page); code != 200 || len(page.Unreachable) > 0 || len(page.Connections) > 2 {
			t.Fatalf("%s: %d %+v", path, code, page)
		}
		for _, c := range page.Connections {
			ids = append(ids, c.ID)
			if c.Node != n.cfg.Node || c.User != auth.Anonymous || c.SASL != "ANONYMOUS" || c.TLS != "" || c.Sessions != 1 ||
				c.Links != 2 || c.IdleTimeout != "1m" || c.ClientIdleTimeout != "30s" || c.In.Frames == 0 || c.Out.Bytes == 0 {
				t.Errorf("%+v", c)
			}
		}
		path = ""
		if page.Next != "" {
			path = admin.PathConnections + "?limit=2&after=" + url.QueryEscape(page.Next)
		}
	}
	if len(ids) != 3 {
		t.Fatalf("connections %q", ids)
	}
	for path := admin.PathLinks + "?limit=5"; path != ""; {
		var page admin.Links
		if code := n.call("GET", path, "", &page); code != 200 {
			t.Fatalf("%s: %d", path, code)
		}
		for _, l := range page.Links {
			links = append(links, l.Connection+" "+l.Name+" "+l.Address+" "+l.Role)
		}
		path = ""
		if page.Next != "" {
			path = admin.PathLinks + "?limit=5&after=" + url.QueryEscape(page.Next)
		}
	}
	if len(links) != 6 || links[5] != ids[2]+" link-1 orders.1 publisher" {
		t.Errorf("links %q", links)
	}
	var some admin.Links
	if code := n.call("GET", admin.PathLinks+"?address=orders.1&connection="+url.QueryEscape(ids[1]), "", &some); code != 200 ||
		len(some.Links) != 1 || some.Links[0].Connection != ids[1] || some.Links[0].Credit == 0 {
		t.Errorf("links of one connection on one address: %d %+v", code, some)
	}
	for path, want := range map[string]struct {
		code int
		text string
	}{
		"?limit=0":                        {400, "limit"},
		"?limit=100000":                   {400, "limit"},
		"?after=x":                        {400, "after"},
		"?node=nowhere":                   {404, "nowhere"},
		"/" + ids[0] + "0":                {404, ids[0] + "0"},
		"/nowhere/1":                      {404, "nowhere"},
		"/" + n.cfg.Node + "/x":           {400, "NODE/NUMBER"},
		"/" + ids[0] + "0/trace":          {404, ids[0] + "0"},
		"/" + ids[0] + "/trace?payload=x": {400, "payload"},
	} {
		var e admin.Error
		if code := n.call("GET", admin.PathConnections+path, "", &e); code != want.code || !strings.Contains(e.Message, want.text) {
			t.Errorf("%s: %d %q, want %d and %q", path, code, e.Message, want.code, want.text)
		}
	}
	var e admin.Error
	if code := n.call("DELETE", admin.PathConnections+"/"+ids[0]+"?reason="+strings.Repeat("x", 300), "", &e); code != 400 ||
		!strings.Contains(e.Message, "reason") {
		t.Errorf("a long reason: %d %q", code, e.Message)
	}
	var c admin.Connection
	if code := n.call("DELETE", admin.PathConnections+"/"+ids[0]+"?reason=moving", "", &c); code != 200 || c.ContainerID != "client-0" {
		t.Errorf("close: %d %+v", code, c)
	}
	for n.call("GET", admin.PathConnections+"/"+ids[0], "", nil) != http.StatusNotFound {
		if ctx.Err() != nil {
			t.Fatal("the closed connection is still listed")
		}
		time.Sleep(time.Millisecond)
	}
}

// traceReader reads the records of a trace.
type traceReader struct {
	t *testing.T
	*bufio.Scanner
}

func (l *traceReader) next() (f admin.Frame) {
	l.t.Helper()
	if !l.Scan() {
		l.t.Fatalf("the trace ended early: %v", l.Err())
	}
	if err := json.Unmarshal(l.Bytes(), &f); err != nil {
		l.t.Fatal(err)
	}
	return f
}

// A trace shows the frames in both directions from its start, and ends when the connection closes.
func TestTraceShowsFramesUntilTheConnectionCloses(t *testing.T) {
	t.Parallel()
	n := start(t)
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	s := n.dial(ctx, "traced")
	p, err := s.NewSender(ctx, "orders", nil)
	if err != nil {
		t.Fatal(err)
	}
	var page admin.Connections
	n.call("GET", admin.PathConnections, "", &page)
	id := page.Connections[0].ID
	req, _ := http.NewRequestWithContext(ctx, http.MethodGet,
		"http://"+n.adminListener.Addr().String()+admin.PathConnections+"/"+id+"/trace?payload=8", nil)
	resp, err := http.DefaultClient.Do(req)
	if err != nil || resp.StatusCode != http.StatusOK {
		t.Fatal(err, resp.Status)
	}
	defer resp.Body.Close()
	l := &traceReader{t, bufio.NewScanner(resp.Body)}
	if err := p.Send(ctx, goamqp.NewMessage([]byte("payload")), nil); err != nil {
		t.Fatal(err)
	}
	f := l.next()
	if f.From != "client" || f.Performative != "transfer" || f.Payload != 12 || f.PayloadHead != "005375a007706179" ||
		!strings.HasPrefix(f.Text, "transfer handle=0 delivery-id=0 ") || !strings.Contains(string(f.Fields), `"delivery-id":0`) {
		t.Errorf("%+v", f)
	}
	if f = l.next(); f.From != "node" || f.Performative != "disposition" || !strings.Contains(f.Text, "state=accepted") {
		t.Errorf("%+v", f)
	}
	n.call("DELETE", admin.PathConnections+"/"+id, "", nil)
	for f = l.next(); f.Ended == ""; f = l.next() {
		if f.Performative == "close" && f.From == "node" && !strings.Contains(f.Text, "closed by an operator") {
			t.Errorf("%+v", f)
		}
	}
	if l.Scan() {
		t.Errorf("got a record after the end: %s", l.Text())
	}
}
