//go:build e2e

// Package client tests the Go client, waypoint/client, against real nodes.
package client

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/client"
)

// config has one policy for each feature that the tests select by address prefix.
const config = `
policies:
  - {pattern: rpc.#, distribution: balanced}
  - {pattern: retained.#, retain-age: 1h}
  - {pattern: small.#, type: queue, default-max-messages: 2}
  - {pattern: failing.#, type: queue, default-max-deliveries: 2, dead-letter-address: dead}
  - {pattern: dead, type: queue}
  - {pattern: crashing, type: queue, default-max-deliveries: 2, dead-letter-address: crashed}
  - {pattern: crashed, type: queue}
`

const (
	password = "open sesame"
	// patience bounds each wait. It is below the 60 seconds for which go-amqp by itself waits for a frozen node.
	patience = 40 * time.Second
)

var (
	caDir string
	// secured is one node with TLS and logins, for the tests that stop no node.
	secured cluster.Shared
)

func TestMain(m *testing.M) {
	var err error
	if caDir, err = os.MkdirTemp("", "posthouse-client-"); err != nil {
		panic(err)
	}
	if _, err := certs.InitCA(caDir, "test", 24*time.Hour); err != nil {
		panic(err)
	}
	secured.Options = cluster.Options{Nodes: 1, CA: caDir, AMQPS: true, Config: config, Users: map[string]string{"alice": password}}
	cluster.SetParallelism(8)
	code := m.Run()
	secured.End()
	cluster.RemoveBinaries()
	os.RemoveAll(caDir)
	os.Exit(code)
}

// fixture is a test on the secured node.
type fixture struct {
	*testing.T
	ctx  context.Context
	node *cluster.Node
	// proxy is in front of the node, so that a test can break its clients' connections.
	proxy *cluster.Proxy
}

func begin(t *testing.T) *fixture {
	t.Parallel()
	node := secured.For(t).Nodes[0]
	return &fixture{T: t, ctx: patient(t), node: node, proxy: cluster.NewProxy(t, node.AMQPS)}
}

func patient(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	t.Cleanup(cancel)
	return ctx
}

func (f *fixture) url() string { return "amqps://" + f.proxy.Address() }

func (f *fixture) options() *client.Options {
	return &client.Options{User: "alice", Password: password, CAFile: filepath.Join(caDir, "ca.crt"), KeepURLOrder: true}
}

func (f *fixture) connect() *client.Client { return connect(f.T, f.url(), f.options()) }

// connect returns a client that is closed with the test, and logs to it.
func connect(t *testing.T, urls string, o *client.Options) *client.Client {
	t.Helper()
	o.Logger = cmp.Or(o.Logger, slog.New(slog.NewTextHandler(t.Output(), nil)))
	c := must(client.Connect(t.Context(), urls, o))(t)
	t.Cleanup(func() { c.Close() })
	return c
}

// admin runs a command as the administrator.
func (f *fixture) admin(args ...string) string {
	f.Helper()
	return must(f.node.Command(args...))(f.T)
}

func (f *fixture) subscribe(c *client.Client, s client.Subscription) *client.Consumer {
	f.Helper()
	return must(c.Subscribe(f.ctx, s))(f.T)
}

// publish publishes the numbers from first through last.
func (f *fixture) publish(c *client.Client, address string, first, last int) {
	f.Helper()
	p := must(c.NewPublisher(f.ctx, address, nil))(f.T)
	for i := first; i <= last; i++ {
		must(p.PublishAsync(f.ctx, numbered(i)))(f.T)
	}
	check(f.T, p.Close())
}

func numbered(n int) client.Message { return client.Message{Body: fmt.Append(nil, n)} }

// receive returns the next delivery, which must have the given body.
func (f *fixture) receive(consumer *client.Consumer, body string) *client.Delivery {
	f.Helper()
	d := must(consumer.Receive(f.ctx))(f.T)
	if string(d.Body) != body {
		f.Fatalf("received %.100q, want %.100q", d.Body, body)
	}
	return d
}

// reconnect breaks the connection of c, and waits until it has another.
func (f *fixture) reconnect(c *client.Client) {
	f.Helper()
	f.disconnect(c)
	f.proxy.Heal()
	await(f.T, "the client has reconnected", func() bool { return c.URL() != "" })
}

func (f *fixture) disconnect(c *client.Client) {
	f.Helper()
	f.proxy.Disconnect()
	await(f.T, "the client has noticed the loss", func() bool { return c.URL() == "" })
}

func await(t *testing.T, what string, condition func() bool) {
	t.Helper()
	cluster.Eventually(t, patience, condition, func() string { return "timed out waiting until " + what })
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func must[T any](v T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		check(t, err)
		return v
	}
}

// brief returns a context for an operation that must time out.
func brief(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	t.Cleanup(cancel)
	return ctx
}
