//go:build e2e

package endurance

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/client"
)

// stepTimeout bounds one step of an activity.
const stepTimeout = 10 * time.Second

// workload runs the clients, and checks their progress.
type workload struct {
	t       *testing.T
	cluster *cluster.Cluster
	caFile  string
	tls     *tls.Config
	events  *log.Logger

	producers, consumers *group
	trackers             []*tracker
	// The latencies of a stored message, of a request with its reply, and of a visit by a new client.
	stored, request, visit latencies
}

func newWorkload(t *testing.T, c *cluster.Cluster, caFile string, events *log.Logger) *workload {
	pem, err := os.ReadFile(caFile)
	must(t, err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	return &workload{
		t: t, cluster: c, caFile: caFile, tls: &tls.Config{RootCAs: roots}, events: events,
		producers: newGroup(t.Context()), consumers: newGroup(t.Context()),
	}
}

func (w *workload) track(name string) *tracker {
	k := newTracker(name)
	w.trackers = append(w.trackers, k)
	return k
}

// every starts an activity, which takes numbered steps at a fixed rate. Faults make steps fail, so only a long run of
// failures is an error. A failed step is not repeated.
func (w *workload) every(interval time.Duration, name string, step func(ctx context.Context, n int) error) {
	steps := w.track(name)
	w.producers.repeat(interval, func(n int) {
		ctx, cancel := context.WithTimeout(w.t.Context(), stepTimeout)
		defer cancel()
		if err := step(ctx, n); err != nil {
			w.events.Printf("%s: step %d: %v", name, n, err)
			return
		}
		steps.progress()
	})
}

// consume starts a consumer of the Go client, which must outlast every fault.
func (w *workload) consume(c *client.Client, s client.Subscription, handle func(*client.Delivery) error) {
	ctx := w.consumers.ctx
	consumer, err := c.Subscribe(ctx, s)
	must(w.t, err)
	w.consumers.running.Go(func() {
		for {
			d, err := consumer.Receive(ctx)
			if ctx.Err() != nil {
				return
			}
			if err != nil {
				w.t.Errorf("the consumer of %s has ended: %v", s.Address, err)
				return
			}
			if err := handle(d); err != nil {
				w.events.Printf("consumer of %s: %v", s.Address, err)
			}
		}
	})
}

// node returns each node in turn as n counts up.
func (w *workload) node(n int) *cluster.Node { return w.cluster.Nodes[n%len(w.cluster.Nodes)] }

// connect connects a Go client that fails over among the given nodes.
func (w *workload) connect(ctx context.Context, nodes ...*cluster.Node) (*client.Client, error) {
	var urls []string
	for _, n := range nodes {
		urls = append(urls, "amqps://"+n.AMQPS)
	}
	return client.Connect(ctx, strings.Join(urls, ","), w.clientOptions(user))
}

func (w *workload) clientOptions(login string) *client.Options {
	return &client.Options{
		User: login, Password: password, CAFile: w.caFile,
		IdleTimeout: patience, // so that a connection to the survivor outlasts its pauses
		Logger:      slog.New(slog.NewTextHandler(w.events.Writer(), nil)),
	}
}

// check reports the messages that are lost, and the clients that make no progress.
func (w *workload) check() error {
	var errs []error
	for _, k := range w.trackers {
		errs = append(errs, k.check())
	}
	return errors.Join(errs...)
}

// finish stops the producers, and waits until every accepted message has arrived.
func (w *workload) finish() {
	w.producers.stop()
	for _, k := range w.trackers {
		cluster.Eventually(w.t, patience, k.complete, func() string { return fmt.Sprint("messages are lost: ", k) })
		w.t.Log(k)
	}
}

func (w *workload) stop() {
	w.producers.stop()
	w.consumers.stop()
}

// group is a set of goroutines that stop together.
type group struct {
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup
}

func newGroup(parent context.Context) *group {
	ctx, cancel := context.WithCancel(parent)
	return &group{ctx: ctx, cancel: cancel}
}

// repeat calls f with 0, 1, 2 and so on, at most once per interval, until the group stops.
func (g *group) repeat(interval time.Duration, f func(n int)) {
	g.running.Go(func() {
		ticker := time.NewTicker(interval)
		defer ticker.Stop()
		for n := 0; g.ctx.Err() == nil; n++ {
			f(n)
			select {
			case <-ticker.C:
			case <-g.ctx.Done():
			}
		}
	})
}

func (g *group) stop() {
	g.cancel()
	g.running.Wait()
}
