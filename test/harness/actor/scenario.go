package actor

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/ledger"
)

// Timeout bounds every wait for something that must happen. It only detects a broken cluster, and is not a performance
// bound.
const Timeout = 60 * time.Second

// Scenario is one test on a cluster, with its ledger and actors.
type Scenario struct {
	T       testing.TB
	Cluster *cluster.Cluster
	Ledger  *ledger.Ledger

	start time.Time
	id    string
	mu    sync.Mutex
	uses  map[string]int // how often unique was called with each name
	stops []func()       // the actors' stop functions, run in reverse
	ended bool           // the test has ended, so T must not be used
}

var scenarios atomic.Int64

// Begin starts a scenario. Its actors stop when the test ends, or at End.
func Begin(t testing.TB, c *cluster.Cluster) *Scenario {
	s := &Scenario{T: t, Cluster: c, Ledger: ledger.New(), start: time.Now(), id: fmt.Sprint(scenarios.Add(1)), uses: map[string]int{}}
	t.Cleanup(func() {
		s.stop()
		s.mu.Lock()
		s.ended = true
		s.mu.Unlock()
	})
	return s
}

// Name returns name with a suffix that is unique to this scenario.
func (s *Scenario) Name(name string) string { return name + "." + s.id }

// End stops all actors and verifies the ledger.
func (s *Scenario) End() *ledger.Result {
	s.T.Helper()
	s.stop()
	v := s.Ledger.Verify()
	if v.OK() {
		s.T.Log(v)
	} else {
		s.T.Errorf("guarantees violated: %s", v)
	}
	return v
}

// Step logs a step of the test with the elapsed time.
func (s *Scenario) Step(format string, args ...any) {
	s.T.Helper()
	s.T.Logf("%6.2fs "+format, append([]any{time.Since(s.start).Seconds()}, args...)...)
}

func (s *Scenario) stop() {
	s.mu.Lock()
	all := s.stops
	s.stops = nil
	s.mu.Unlock()
	for _, stop := range slices.Backward(all) {
		stop()
	}
}

func (s *Scenario) onStop(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stops = append(s.stops, f)
}

// errorf fails the test from any goroutine, unless the test has ended.
func (s *Scenario) errorf(format string, args ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.ended {
		s.T.Errorf(format, args...)
	}
}

// unique returns name, or name#2, name#3 and so on if it was used before.
func (s *Scenario) unique(name string) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.uses[name]++
	if n := s.uses[name]; n > 1 {
		return fmt.Sprintf("%s#%d", name, n)
	}
	return name
}

// Eventually waits up to Timeout for a condition.
func (s *Scenario) Eventually(condition func() bool, describe func() string) {
	s.T.Helper()
	cluster.Eventually(s.T, Timeout, condition, describe)
}

// requestContext returns the context for one request to a node.
func requestContext() (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), Timeout)
}

// User holds SASL PLAIN credentials. The zero value is anonymous.
type User struct{ Name, Password string }

// Dial opens a client connection to a node.
func Dial(n *cluster.Node, container string, u User) (*goamqp.Conn, error) {
	o := &goamqp.ConnOptions{ContainerID: container}
	if u.Name != "" {
		o.SASLType = goamqp.SASLTypePlain(u.Name, u.Password)
	}
	return dial(n, o)
}

// DialRejecting opens an anonymous connection whose requests fail during an outage, instead of waiting.
func DialRejecting(n *cluster.Node) (*goamqp.Conn, error) {
	return dial(n, &goamqp.ConnOptions{Properties: map[string]any{"posthouse:outage": "reject"}})
}

func dial(n *cluster.Node, o *goamqp.ConnOptions) (*goamqp.Conn, error) {
	ctx, cancel := requestContext()
	defer cancel()
	return goamqp.Dial(ctx, "amqp://"+n.AMQP, o)
}
