//go:build e2e

package auth

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/coder/websocket"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// This file has the helpers of the authorization tests.

func deadline(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), actor.Timeout)
	t.Cleanup(cancel)
	return ctx
}

// must returns a function that fails the test on err, and otherwise returns v.
func must[T any](v T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

var names atomic.Int64

// unique returns a name that no other test, and no earlier run of this one, has used.
func unique(prefix string) string { return fmt.Sprint(prefix, names.Add(1)) }

// addUser adds a user with the given built-in roles, and with a role of its own name that has the given permissions.
func addUser(t *testing.T, c *cluster.Cluster, prefix string, role admin.CreateRoleRequest, builtIn ...string) string {
	t.Helper()
	role.Name = unique(prefix)
	api := c.Nodes[0].API()
	must(api.CreateRole(deadline(t), role))(t)
	must(api.CreateUser(deadline(t), admin.CreateUserRequest{Name: role.Name, Password: password, Roles: append(builtIn, role.Name)}))(t)
	return role.Name
}

// everything returns a role with all permissions on the patterns.
func everything(patterns ...string) admin.CreateRoleRequest {
	return admin.CreateRoleRequest{Send: patterns, Receive: patterns, Create: patterns, CreateQueue: patterns}
}

// apiAs returns a client of a node's admin API that logs in as user, or not at all if user is empty.
func apiAs(n *cluster.Node, user string) *admin.Client {
	api := n.API()
	if user != cluster.AdminUser {
		api.User, api.Password = user, password
	}
	return api
}

// client is an AMQP connection. Each operation uses a new session, so that one refusal does not affect the next.
type client struct {
	t *testing.T
	*goamqp.Conn
}

// dial connects to an amqp://, amqps:// or wss:// URL, and logs in with SCRAM unless user is empty.
func dial(t *testing.T, url, user string) (client, error) {
	var nc net.Conn
	var err error
	switch scheme, address, _ := strings.Cut(url, "://"); scheme {
	case "amqp":
		nc, err = net.Dial("tcp", address)
	case "amqps":
		nc, err = tls.Dial("tcp", address, roots(t))
	default:
		var ws *websocket.Conn
		if ws, _, err = dialWebSocket(deadline(t), url, roots(t), "amqp"); err == nil {
			nc = websocket.NetConn(context.Background(), ws, websocket.MessageBinary)
		}
	}
	if err != nil {
		return client{}, err
	}
	t.Cleanup(func() { nc.Close() })
	credentials := endpoint.Credentials{User: user, Password: password}
	if user == cluster.AdminUser {
		credentials.Password = cluster.AdminPassword
	}
	loggedIn := nc
	if user != "" {
		if loggedIn, err = endpoint.Login(nc, "", credentials); err != nil {
			return client{}, err
		}
	}
	conn, err := goamqp.NewConn(deadline(t), loggedIn, &goamqp.ConnOptions{ContainerID: "client"})
	return client{t, conn}, err
}

// connect logs in at a node. It retries, because an edge learns of a new user only shortly after the request returns.
func connect(t *testing.T, n *cluster.Node, user string) (c client) {
	t.Helper()
	for attempt := 0; ; attempt++ {
		c, err := dial(t, "amqps://"+n.AMQPS, user)
		if err == nil {
			return c
		} else if attempt == 8 { // below the rate limit
			t.Fatalf("%s cannot log in at %s: %v", user, n.Name, err)
		}
		time.Sleep(20 * time.Millisecond << attempt)
	}
}

func (c client) sender(address string, o *goamqp.SenderOptions) (*goamqp.Sender, error) {
	s, err := c.NewSession(deadline(c.t), nil)
	if err != nil {
		return nil, err
	}
	return s.NewSender(deadline(c.t), address, o)
}

func (c client) receiver(address string, o *goamqp.ReceiverOptions) (*goamqp.Receiver, error) {
	s, err := c.NewSession(deadline(c.t), nil)
	if err != nil {
		return nil, err
	}
	return s.NewReceiver(deadline(c.t), address, o)
}

// send publishes a message on a new link. If address is empty, the link is anonymous.
func (c client) send(address string, m *goamqp.Message) error {
	s, err := c.sender(address, nil)
	if err != nil {
		return err
	}
	return s.Send(deadline(c.t), m, nil)
}

func text(body string) *goamqp.Message { return goamqp.NewMessage([]byte(body)) }

func withProperties(p goamqp.MessageProperties) *goamqp.Message {
	m := text("hello")
	m.Properties = &p
	return m
}

func durable(name string) *goamqp.ReceiverOptions {
	return &goamqp.ReceiverOptions{Properties: map[string]any{"posthouse:subscription": name, "posthouse:on-close": "keep"}}
}

// receive accepts the next message and returns its body.
func receive(t *testing.T, r *goamqp.Receiver) string {
	t.Helper()
	m := must(r.Receive(deadline(t), nil))(t)
	if err := r.AcceptMessage(deadline(t), m); err != nil {
		t.Fatal(err)
	}
	return string(m.GetData())
}

// errorOf drops the value of a result.
func errorOf[T any](_ T, err error) error { return err }

// unauthorized reports whether err is amqp:unauthorized-access, on a message, a link or a connection.
func unauthorized(err error) bool {
	e, ok := errors.AsType[*goamqp.Error](err)
	return ok && e.Condition == goamqp.ErrCondUnauthorizedAccess
}

func wantUnauthorized(t *testing.T, what string, err error) {
	t.Helper()
	if !unauthorized(err) {
		t.Errorf("%s: got %v, want amqp:unauthorized-access", what, err)
	}
}

// wantLogged waits until a line of a node's log contains all the parts.
func wantLogged(t *testing.T, n *cluster.Node, parts ...string) {
	t.Helper()
	cluster.Eventually(t, actor.Timeout, func() bool { return countLogged(n, parts...) > 0 },
		func() string { return fmt.Sprintf("node %s has not logged %q", n.Name, parts) })
}

func countLogged(n *cluster.Node, parts ...string) (count int) {
next:
	for line := range strings.Lines(n.Log()) {
		for _, part := range parts {
			if !strings.Contains(line, part) {
				continue next
			}
		}
		count++
	}
	return count
}
