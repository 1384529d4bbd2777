package target

import (
	"context"
	"errors"
	"net"
	"net/url"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/endpoint"
)

// PLAIN is a last resort, and is never used where the network could read it.
func TestAMQPLoginExplainsFailuresAndProtectsPasswords(t *testing.T) {
	plain := func(_, user, _ string) (string, error) { return user, nil }
	scram := func(mechanism, user string) (endpoint.SCRAMKeys, error) {
		return endpoint.DeriveSCRAMKeys(mechanism, user, "right", []byte("salt"), 4096)
	}
	later := func(string, string) (endpoint.SCRAMKeys, error) { return endpoint.SCRAMKeys{}, endpoint.ErrTemporary }
	for name, test := range map[string]struct {
		server               endpoint.Authentication
		host, user, password string
		want                 string // a part of the error; empty for success
	}{
		"SCRAM":             {endpoint.Authentication{SCRAM: scram}, "remote", "alice", "right", ""},
		"wrong password":    {endpoint.Authentication{SCRAM: scram}, "remote", "alice", "wrong", `login as "alice" failed`},
		"no login":          {endpoint.Authentication{SCRAM: scram}, "remote", "", "", "requires a login"},
		"temporary failure": {endpoint.Authentication{SCRAM: later}, "remote", "alice", "right", "too many failed logins"},
		"PLAIN on loopback": {endpoint.Authentication{Check: plain}, "localhost", "alice", "right", ""},
		"PLAIN elsewhere":   {endpoint.Authentication{Check: plain}, "remote", "alice", "right", "not sent without TLS"},
	} {
		t.Run(name, func(t *testing.T) {
			client, server := net.Pipe()
			defer client.Close()
			config := endpoint.Config{ContainerID: "node", Authenticate: &test.server}
			go endpoint.Accept(server, config, endpoint.BaseHandler{}).Run(t.Context())
			x := &Target{protocol: AMQP, URL: &url.URL{Scheme: "amqp", Host: test.host},
				User: test.user, Password: test.password}
			_, err := openAMQP(t.Context(), client, x, "")
			if err != nil {
				err = explainAMQP(x, err)
			}
			if (err == nil) != (test.want == "") || (err != nil && !strings.Contains(err.Error(), test.want)) {
				t.Errorf("got error %v, want %q", err, test.want)
			}
		})
	}
}

func TestAMQPLoginIsInterruptible(t *testing.T) {
	client, server := net.Pipe()
	defer server.Close()
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		server.Read(make([]byte, 8)) // the protocol header, which gets no response
		cancel()
	}()
	if _, err := openAMQP(ctx, client, &Target{URL: &url.URL{Host: "node"}, User: "alice"}, ""); !errors.Is(err, context.Canceled) {
		t.Errorf("got error %v, want the context's", err)
	}
}

func TestPasswordInAListOfNodesMayHaveCommas(t *testing.T) {
	urls, err := AMQP.parseList("amqps://bob:a,b@one,two:5681", false)
	if err != nil || len(urls) != 2 || *urls[0].User != *url.UserPassword("bob", "a,b") || urls[1].String() != "amqps://two:5681" {
		t.Errorf("got %v, %v", urls, err)
	}
}
