package target

import (
	"context"
	"net"
	"net/url"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/waypoint/client"
)

// PLAIN is a last resort, and is never used where the network could read it.
func TestAMQPLoginExplainsFailuresAndProtectsPasswords(t *testing.T) {
	plain := func(_, user, _ string) (string, error) { return user, nil }
	scram := func(mechanism, user string) ([]endpoint.SCRAMKeys, error) {
		keys, err := endpoint.DeriveSCRAMKeys(mechanism, user, "right", []byte("salt"), 4096)
		return []endpoint.SCRAMKeys{keys}, err
	}
	later := func(string, string) ([]endpoint.SCRAMKeys, error) { return nil, endpoint.ErrTemporary }
	for name, test := range map[string]struct {
		server               endpoint.Authentication
		host, user, password string
		want                 string // a part of the error; empty for success
	}{
		"SCRAM":             {endpoint.Authentication{SCRAM: scram}, remote, "alice", "right", ""},
		"wrong password":    {endpoint.Authentication{SCRAM: scram}, remote, "alice", "wrong", `login as "alice" failed`},
		"no login":          {endpoint.Authentication{SCRAM: scram}, remote, "", "", "requires a login; pass --user"},
		"temporary failure": {endpoint.Authentication{SCRAM: later}, remote, "alice", "right", "too many failed logins"},
		"PLAIN on loopback": {endpoint.Authentication{Check: plain}, "localhost", "alice", "right", ""},
		"PLAIN elsewhere":   {endpoint.Authentication{Check: plain}, remote, "alice", "right", "not sent without TLS; begin --url with amqps://"},
	} {
		t.Run(name, func(t *testing.T) {
			config := endpoint.Config{ContainerID: "node", Authenticate: &test.server}
			x := targetOf(t, test.host, func(nc net.Conn) { endpoint.Accept(nc, config, endpoint.BaseHandler{}).Run(t.Context()) })
			x.User = test.user
			x.Password = test.password
			c, err := x.Connect(t.Context(), client.Options{})
			if err == nil {
				c.Close()
			}
			if (err == nil) != (test.want == "") || (err != nil && !strings.Contains(err.Error(), test.want)) {
				t.Errorf("got error %v, want %q", err, test.want)
			}
		})
	}
}

func TestAMQPLoginIsInterruptible(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	x := targetOf(t, "localhost", func(nc net.Conn) {
		nc.Read(make([]byte, 8)) // the protocol header, which gets no response
		cancel()
		<-t.Context().Done()
	})
	x.User = "alice"
	if _, err := x.Connect(ctx, client.Options{}); err == nil || !strings.Contains(err.Error(), context.Canceled.Error()) {
		t.Errorf("got error %v, want the context's", err)
	}
}

// remote is a host that reaches a listener on 127.0.0.1, but does not count as a loopback address.
const remote = "0.0.0.0"

// targetOf returns a target at host, whose one connection is handled by serve.
func targetOf(t *testing.T, host string, serve func(net.Conn)) *Target {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	go func() {
		if nc, err := l.Accept(); err == nil {
			defer nc.Close()
			serve(nc)
		}
	}()
	_, port, _ := net.SplitHostPort(l.Addr().String())
	u := &url.URL{Scheme: "amqp", Host: net.JoinHostPort(host, port)}
	return &Target{protocol: AMQP, URL: u, nodes: []*url.URL{u}}
}

func TestPasswordInAListOfNodesMayHaveCommas(t *testing.T) {
	urls, err := AMQP.parseList("amqps://bob:a,b@one,two:5681", false)
	if err != nil || len(urls) != 2 || *urls[0].User != *url.UserPassword("bob", "a,b") || urls[1].String() != "amqps://two:5681" {
		t.Errorf("got %v, %v", urls, err)
	}
}
