//go:build e2e

// Package broker tests the bridges to external brokers on real clusters. Most tests use a broker of their own, whose outcomes
// they control. Those with the build tag external use Proton's example broker and RabbitMQ.
package broker

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// timeout bounds every wait for an expected event.
const timeout = 60 * time.Second

const policy = `
policies:
  - {pattern: queue.#, type: queue, default-overflow: reject}
  - {pattern: lossy.#, type: queue, default-max-messages: 100000, default-overflow: drop-oldest}
  - {pattern: full.#, type: queue, default-max-messages: 5, default-overflow: reject}
  - {pattern: poison.#, type: queue, default-max-deliveries: 3, dead-letter-address: queue.dead}
  - {pattern: kept.#, retain-age: 1h}
  - {pattern: topic.#, type: topic}
`

var shared = cluster.Shared{Options: cluster.Options{Config: policy, Routers: []cluster.Router{{Name: "edge", To: []string{"b"}, Edge: true}}}}

func TestMain(m *testing.M) {
	cluster.SetParallelism(16)
	code := m.Run()
	shared.End()
	cluster.RemoveBinaries()
	os.Exit(code)
}

// lab is a cluster with the helpers of one test.
type lab struct {
	*cluster.Cluster
	t   *testing.T
	ctx context.Context
	id  string // makes names unique on the shared cluster
	via *cluster.Node
}

var rebalance sync.Once

var labs struct {
	sync.Mutex
	count int
}

// begin starts a parallel test on the shared cluster, which the test must not disturb.
func begin(t *testing.T) *lab {
	t.Parallel()
	c := shared.For(t)
	rebalance.Do(func() { must(c.Nodes[0].Command("cluster", "rebalance"))(t) }) // sooner than the cluster would
	c.WaitBalanced(timeout)                                                      // a rule that moves restarts its counters
	return newLab(t, c)
}

func newLab(t *testing.T, c *cluster.Cluster) *lab {
	labs.Lock()
	defer labs.Unlock()
	labs.count++
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Size(2*timeout, 10*timeout))
	t.Cleanup(cancel)
	return &lab{Cluster: c, t: t, ctx: ctx, id: fmt.Sprint(labs.count), via: c.Nodes[0]}
}

// inputMark separates a command line from its standard input.
const inputMark = " <<< "

// command runs the CLI with the words of line, in which each % stands for the lab's id.
func (l *lab) command(line string) (string, error) {
	args, input, _ := strings.Cut(l.name(line), inputMark)
	return l.via.Configure(input, strings.Fields(args)...)
}

// applying returns the command line that applies a manifest.
func applying(manifest string, flags ...string) string {
	return "apply -f - " + strings.Join(flags, " ") + inputMark + manifest
}

// withRule returns the command line that applies a broker rule with the given fields.
func withRule(fields string, flags ...string) string {
	return applying("broker-rules: [{"+fields+"}]", flags...)
}

// withBroker returns the command line that applies a broker with one URL and any further fields.
func withBroker(name, url string, fields ...string) string {
	return applying(fmt.Sprintf("brokers: [{%s}]", strings.Join(append([]string{"name: " + name, "urls: ['" + url + "']"}, fields...), ", ")))
}

// login returns the fields of a broker's user and password.
func (l *lab) login(user, password string) string {
	return fmt.Sprintf("user: %s, password: {file: '%s'}", user, l.tempFile(password))
}

// tempFile returns the path of a new file with the given text.
func (l *lab) tempFile(text string) string {
	file := filepath.Join(l.t.TempDir(), "file")
	l.check(os.WriteFile(file, []byte(text), 0o600))
	return file
}

func (l *lab) name(s string) string { return strings.ReplaceAll(s, "%", l.id) }

func (l *lab) run(lines ...string) {
	l.t.Helper()
	for _, line := range lines {
		if out, err := l.command(line); err != nil {
			l.t.Fatalf("posthouse %s: %v\n%s", line, err, out)
		}
		if match := appliedRule.FindStringSubmatch(l.name(line)); match != nil {
			l.awaitFirstAttempt(match[1])
		}
	}
}

// appliedRule finds the name in a result of withRule.
var appliedRule = regexp.MustCompile(`broker-rules: \[\{name: ([^,]+)`)

// awaitFirstAttempt gives a new rule a few seconds to connect or to fail, because apply does not wait for that.
func (l *lab) awaitFirstAttempt(rule string) {
	isStarting := func(b admin.Bridge) bool {
		return b.State == admin.BridgeUnassigned || b.State == "connecting" || (b.State == "down" && b.LastError == "")
	}
	hasTried := func(r admin.BrokerRuleStatus) bool {
		return r.Name == rule && !slices.ContainsFunc(r.Bridges, isStarting)
	}
	for deadline := time.Now().Add(3 * time.Second); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		if list, _ := l.via.API().Brokers(l.ctx); slices.ContainsFunc(list.Rules, hasTried) {
			return
		}
	}
}

func (l *lab) refused(line, want string) {
	l.t.Helper()
	if _, err := l.command(line); err == nil || !strings.Contains(err.Error(), want) {
		l.t.Errorf("posthouse %s: got %v, want an error with %q", line, err, want)
	}
}

// until waits until a condition holds. Its failure shows `posthouse broker ls`.
func (l *lab) until(what string, condition func() bool) {
	l.t.Helper()
	cluster.Eventually(l.t, timeout, condition, func() string {
		out, _ := l.command("broker ls")
		return what + "\n" + out
	})
}

// await waits until one node runs a direction of a rule, and its status satisfies ok.
func (l *lab) await(rule, direction string, ok func(admin.Bridge) bool) (found admin.Bridge) {
	l.t.Helper()
	l.until("the status of "+l.name(rule)+" "+direction, func() bool {
		list, _ := l.via.API().Brokers(l.ctx)
		i := slices.IndexFunc(list.Rules, func(r admin.BrokerRuleStatus) bool { return r.Name == l.name(rule) })
		if i < 0 {
			return false
		}
		all := slices.DeleteFunc(list.Rules[i].Bridges, func(b admin.Bridge) bool { return string(b.Direction) != direction })
		found = all[0]
		return len(all) == 1 && ok(found)
	})
	return found
}

func inState(state string) func(admin.Bridge) bool {
	return func(b admin.Bridge) bool { return b.State == state }
}

func withError(text string) func(admin.Bridge) bool {
	return func(b admin.Bridge) bool { return b.LastError != "" && strings.Contains(b.LastError, text) }
}

func (l *lab) subscription(name string) admin.Subscription {
	s, _ := l.via.API().Subscription(l.ctx, admin.SubscriptionRef{Name: l.name(name)})
	return s
}

func must[T any](v T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

func (l *lab) session(n *cluster.Node) *goamqp.Session {
	l.t.Helper()
	conn := must(actor.Dial(n, "", actor.User{}))(l.t)
	l.t.Cleanup(func() { conn.Close() })
	return must(conn.NewSession(l.ctx, nil))(l.t)
}

func (l *lab) sender(n *cluster.Node, address string) *goamqp.Sender {
	l.t.Helper()
	return must(l.session(n).NewSender(l.ctx, l.name(address), nil))(l.t)
}

func (l *lab) receiver(n *cluster.Node, address string, credit int32) *goamqp.Receiver {
	l.t.Helper()
	return must(l.session(n).NewReceiver(l.ctx, l.name(address), &goamqp.ReceiverOptions{Credit: credit}))(l.t)
}

func message(id string, size int) *goamqp.Message {
	return &goamqp.Message{Properties: &goamqp.MessageProperties{MessageID: id, Subject: &id}, Data: [][]byte{make([]byte, size)}}
}

func idOf(m *goamqp.Message) string { return m.Properties.MessageID.(string) }

// ids returns n message-ids.
func ids(prefix string, n int) (all []string) {
	for i := range n {
		all = append(all, fmt.Sprintf("%s-%03d", prefix, i))
	}
	return all
}

// send publishes a message and returns its outcome.
func (l *lab) send(s *goamqp.Sender, id string) goamqp.DeliveryState {
	l.t.Helper()
	receipt := must(s.SendWithReceipt(l.ctx, message(id, 100), nil))(l.t)
	return must(receipt.Wait(l.ctx))(l.t)
}

// publish publishes messages, each of which must be accepted.
func (l *lab) publish(s *goamqp.Sender, ids ...string) {
	l.t.Helper()
	for _, id := range ids {
		state := l.send(s, id)
		if _, ok := state.(*goamqp.StateAccepted); !ok {
			l.t.Fatalf("%s: got %v, want accepted", id, state)
		}
	}
}

// consume accepts n messages and returns their message-ids.
func (l *lab) consume(r *goamqp.Receiver, n int) (ids []string) {
	l.t.Helper()
	for range n {
		m := must(r.Receive(l.ctx, nil))(l.t)
		ids = append(ids, idOf(m))
		l.check(r.AcceptMessage(l.ctx, m))
	}
	return ids
}

func (l *lab) check(err error) {
	l.t.Helper()
	must(0, err)(l.t)
}

func (l *lab) equal(what string, got, want []string) {
	l.t.Helper()
	if !slices.Equal(got, want) {
		l.t.Errorf("%s: got %q, want %q", what, got, want)
	}
}

func sorted(s []string) []string { return slices.Sorted(slices.Values(s)) }

// load publishes and consumes through faults. It trusts Sender.Send, which takes every outcome but rejected for success.
type load struct {
	lab        *lab
	publishers sync.WaitGroup

	mu       sync.Mutex
	stopping bool
	accepted []string
	consumed map[string]int
}

// startLoad publishes 1 KiB messages to one address, and consumes from another, at a node that must stay up.
func (l *lab) startLoad(n *cluster.Node, publishTo, consumeFrom string) *load {
	x := &load{lab: l, consumed: map[string]int{}}
	s, r := l.sender(n, publishTo), l.receiver(n, consumeFrom, 200)
	go func() {
		for {
			m, err := r.Receive(l.ctx, nil)
			if err != nil || r.AcceptMessage(l.ctx, m) != nil {
				return
			}
			x.mu.Lock()
			x.consumed[idOf(m)]++
			x.mu.Unlock()
		}
	}()
	for worker := range 32 {
		x.publishers.Go(func() {
			for i, stopping := 0, false; !stopping; i++ {
				id := fmt.Sprint(worker, "-", i)
				err := s.Send(l.ctx, message(id, 1024), nil)
				if e, ok := errors.AsType[*goamqp.Error](err); err != nil && (!ok || e.Info["reason"] == nil) {
					if l.ctx.Err() == nil {
						l.t.Errorf("publish to %s: %v", publishTo, err)
					}
					return
				}
				x.mu.Lock()
				if stopping = x.stopping; err == nil {
					x.accepted = append(x.accepted, id)
				}
				backlog := len(x.accepted) - len(x.consumed)
				x.mu.Unlock()
				time.Sleep(10 * time.Millisecond * time.Duration(max(backlog/1000, 1))) // keeps the backlog within the limits
			}
		})
	}
	return x
}

// progress waits until n more messages have been accepted, and n more consumed.
func (x *load) progress(n int) {
	x.lab.t.Helper()
	counts := func() (int, int) {
		x.mu.Lock()
		defer x.mu.Unlock()
		return len(x.accepted), len(x.consumed)
	}
	accepted, consumed := counts()
	x.lab.until("messages flow", func() bool {
		a, c := counts()
		return a >= accepted+n && c >= consumed+n
	})
}

// finish stops publishing, and waits until every accepted message has been consumed.
func (x *load) finish() {
	x.lab.t.Helper()
	x.mu.Lock()
	x.stopping = true
	x.mu.Unlock()
	x.publishers.Wait()
	missing := func() int {
		x.mu.Lock()
		defer x.mu.Unlock()
		return len(slices.DeleteFunc(slices.Clone(x.accepted), func(id string) bool { return x.consumed[id] > 0 }))
	}
	for n := missing(); n > 0; n = missing() {
		x.lab.until(fmt.Sprint(n, " accepted messages are missing"), func() bool { return missing() < n })
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	duplicates := 0
	for _, n := range x.consumed {
		duplicates += n - 1
	}
	x.lab.t.Logf("%d accepted, none lost, %d duplicates", len(x.accepted), duplicates)
}
