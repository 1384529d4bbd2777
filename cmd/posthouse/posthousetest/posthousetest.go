// Package posthousetest runs a real Posthouse node inside a Go test, as net/http/httptest runs a server:
//
//	node := posthousetest.Start(t, nil)
//	err := node.Client.Publish(t.Context(), "orders", client.Message{Body: []byte("order 4711")})
//
// Each node has its own loopback ports and temporary directory, so tests can run in parallel. The node requires no login, ignores
// the POSTHOUSE_* variables, and does not change the process's logger, signal handlers or garbage collector. The package imports
// net/http/pprof, which adds /debug/pprof/ to http.DefaultServeMux.
//
// To test a handler without a node, use [client.RunHandler].
package posthousetest

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/manifest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/node"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/client"
)

// Options configures a node. All fields are optional.
type Options struct {
	// Policy is the text of a manifest that contains only the policy, as printed by `posthouse export --policy`.
	Policy string
	// Logger receives the node's log. By default the log is discarded.
	Logger *slog.Logger
}

// Node is a running single-node cluster.
type Node struct {
	// URL is the address for any AMQP 1.0 client, such as "amqp://127.0.0.1:49152".
	URL string
	// Client is connected to the node, and is closed when the node stops.
	Client *client.Client
	// Admin calls the node's admin API, for example to create a subscription or to read its backlog.
	Admin *admin.Client
}

// Start returns an empty node that is ready for clients, or fails the test. options may be nil. When the test and its subtests
// have ended, the node stops and the data directory is removed. If the disk fails, the node panics.
func Start(t testing.TB, options *Options) *Node {
	t.Helper()
	if options == nil {
		options = &Options{}
	}
	n, err := start(t, options)
	if err != nil {
		t.Fatalf("posthousetest: %v", err)
	}
	return n
}

func start(t testing.TB, options *Options) (*Node, error) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	server, err := open(ctx, t.TempDir(), options.Logger)
	if err != nil {
		return nil, fmt.Errorf("start the node: %w", err)
	}
	runUntilCleanup(t, server)

	// Use a separate transport, because the test may have replaced http.DefaultTransport with a mock.
	httpClient := &http.Client{Transport: &http.Transport{}}
	t.Cleanup(httpClient.CloseIdleConnections)
	n := &Node{
		URL:   "amqp://" + server.AMQPAddress(),
		Admin: &admin.Client{URL: "http://" + server.AdminAddress(), HTTPClient: httpClient},
	}
	if err := n.awaitReady(ctx); err != nil {
		return nil, fmt.Errorf("wait for the node: %w; set Options.Logger to see its log", err)
	}
	if err := n.applyPolicy(ctx, options.Policy); err != nil {
		return nil, fmt.Errorf("apply the policy: %w", err)
	}
	if n.Client, err = client.Connect(ctx, n.URL, nil); err != nil {
		return nil, err
	}
	t.Cleanup(func() { n.Client.Close() })
	return n, nil
}

// open opens a node with the default settings, and overrides only the settings that do not suit a test.
func open(ctx context.Context, dir string, log *slog.Logger) (*node.Node, error) {
	cfg, err := config.Load("", nil, nil)
	if err != nil {
		return nil, err
	}
	cfg.Data = dir
	cfg.AMQP.Listen = "127.0.0.1:0"
	cfg.Admin.Listen = "127.0.0.1:0"
	// Startup mostly waits for the first election, so shorten that timeout. cfg.TimeScale would also shorten the router's leases,
	// which a busy machine would then fail to renew in time.
	cfg.ElectionTimeout = 100 * time.Millisecond
	// Require little free disk space, because the nodes of many tests may share a small temporary volume.
	cfg.Disk.Reserve = 1 << 20
	cfg.Disk.Full = 1 << 20
	cfg.Disk.Low = 2 << 20
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	// Panic, because the node calls this function from its own goroutines, where t.Fatal is not allowed.
	fatal := func(msg string, err error) { panic(fmt.Sprintf("posthousetest: %s: %v", msg, node.WithRemedy(err))) }
	return node.Open(ctx, cfg, "posthousetest", log, fatal)
}

func runUntilCleanup(t testing.TB, server *node.Node) {
	// Do not use t.Context, which is canceled before the test's own cleanups run. Those cleanups may still need the node.
	ctx, stop := context.WithCancel(context.Background())
	stopped := make(chan error, 1)
	go func() { stopped <- server.Run(ctx) }()
	t.Cleanup(func() {
		server.SkipDrain()
		stop()
		if err := errors.Join(<-stopped, server.Close()); err != nil {
			t.Errorf("posthousetest: stop the node: %v", err)
		}
	})
}

func (n *Node) awaitReady(ctx context.Context) error {
	for {
		if err := n.Admin.Ready(ctx); err == nil || ctx.Err() != nil {
			return err
		}
		time.Sleep(5 * time.Millisecond)
	}
}

func (n *Node) applyPolicy(ctx context.Context, text string) error {
	if text == "" {
		return nil
	}
	policy, err := manifest.ReadPolicy("Options.Policy", []byte(text))
	if err != nil {
		return err
	}
	// Clear the version. An exported policy has the version of another cluster, which would not match this cluster's version.
	policy.Version = ""
	_, err = n.Admin.SetPolicy(ctx, admin.SetPolicyRequest{Policy: policy})
	return err
}
