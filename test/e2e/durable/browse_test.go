//go:build e2e

package durable

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// publishAll publishes messages with the IDs m0, m1 and so on, and their numbers in the property n.
func publishAll(t *testing.T, n *cluster.Node, address string, messages ...*goamqp.Message) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), actor.Timeout)
	defer cancel()
	conn, err := actor.Dial(n, "", actor.User{})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	sender, err := session.NewSender(ctx, address, nil)
	for i := 0; err == nil && i < len(messages); i++ {
		m := messages[i]
		m.Properties, m.ApplicationProperties = &goamqp.MessageProperties{MessageID: fmt.Sprint("m", i)}, map[string]any{"n": int64(i)}
		err = sender.Send(ctx, m, nil)
	}
	if err != nil {
		t.Fatal(err)
	}
}

func delayed(d time.Duration) *goamqp.Message {
	return &goamqp.Message{Data: [][]byte{{1}}, Annotations: goamqp.Annotations{"x-opt-delivery-delay": d.Milliseconds()}}
}

// browserAttach is the attach of a Qpid JMS QueueBrowser.
func browserAttach(address, selector string) amqp.Attach {
	source := &amqp.Source{
		Address: address, DistributionMode: amqp.DistributionCopy, ExpiryPolicy: amqp.ExpireLinkDetach, Capabilities: []amqp.Symbol{"queue"},
	}
	if selector != "" {
		source.Filter = amqp.FilterSet{{Name: "jms-selector", Descriptor: amqp.FilterSelectorCode, Value: selector}}
	}
	return amqp.Attach{Name: "browser", Source: source, Target: &amqp.Target{}, SndSettleMode: amqp.SenderSettled}
}

// browse reads a queue to its end, and checks the IDs.
func browse(t *testing.T, n *cluster.Node, address, selector string, ids ...string) []*endpointtest.Message {
	t.Helper()
	l := dialRaw(t, n, "browser").attach(browserAttach(address, selector), 1000)
	if source := l.wantAttached().Source; source.DistributionMode != amqp.DistributionCopy || (len(source.Filter) > 0) != (selector != "") {
		t.Errorf("got source %+v", source)
	}
	l.Link.Drain(nil)
	messages := l.take(ids...)
	l.wantDrained()
	if l.Queued() > 0 {
		t.Errorf("got %v after the last message", l.next().Properties)
	}
	l.detach(true, nil)
	return messages
}

// checkBrowsing fills a queue, browses it at each node, and then consumes it.
func checkBrowsing(t *testing.T, s *actor.Scenario, nodes ...*cluster.Node) {
	jobs, large := s.Name("queued.browsed"), bytes.Repeat([]byte("0123456789"), 150_000)
	publishAll(t, nodes[0], jobs, goamqp.NewMessage(nil), delayed(time.Hour), goamqp.NewMessage(large), goamqp.NewMessage(nil))
	for _, n := range nodes {
		if m := browse(t, n, jobs, "", "m0", "m2", "m3")[1]; !bytes.Equal(bytes.Join(m.Data, nil), large) {
			t.Errorf("node %s: the large message has changed", n.Name)
		}
		browse(t, n, jobs, "n = 1 OR n = 3", "m3")
	}
	consumer := dialRaw(t, nodes[0], "consumer").named("", jobs, 10)
	for _, m := range consumer.take("m0", "m2", "m3") {
		if m.Header.DeliveryCount != 0 {
			t.Errorf("%s has the delivery-count %d", m.Properties.MessageID, m.Header.DeliveryCount)
		}
	}
}

func TestBrowsingAtAnyNodeConsumesNothing(t *testing.T) {
	s := begin(t)
	checkBrowsing(t, s, s.Cluster.Nodes...)
}

func TestCLIShowsPurgesAndRemovesAQueue(t *testing.T) {
	s := begin(t)
	n, jobs := s.Cluster.Nodes[0], s.Name("queued.managed")
	run := func(want string, args ...string) {
		t.Helper()
		out, err := n.Command(args...)
		if out = strings.Join(strings.Fields(fmt.Sprint(out, err)), " "); !strings.Contains(out, want) {
			t.Errorf("%v printed %q, want %q", args, out, want)
		}
	}
	run("<nil>", "pub", jobs, "later", "--delay", "1h")
	run(jobs+" 1 ", "queue", "ls")
	run("limits max-messages none", "queue", "show", jobs)
	run("backlog 1 message", "queue", "show", jobs)
	run("delayed", "subscription", "peek", jobs)
	run(`"body":"later"`, "subscription", "export", jobs)
	run("pass --yes", "queue", "rm", jobs)
	run(`there is no queue "`+jobs+`.missing"`, "queue", "show", jobs+".missing")
	run("dropped 1 message", "queue", "purge", jobs, "--yes")

	browser := dialRaw(t, n, "browser").attach(browserAttach(jobs, ""), 10)
	browser.wantAttached()
	run("removed queue "+jobs+" (0 consumers) with 0 messages (0B)", "queue", "rm", jobs, "--yes")
	if d := browser.wantDetached(); d.Err == nil || d.Err.Condition != amqp.ErrCondResourceDeleted {
		t.Errorf("the browser ended with %v", d.Err)
	}
}

// After a leader kill, a browser resumes at its position, and a delayed message is neither early nor flagged as a
// redelivery. A browser at an edge cannot resume at another interior router, so its link ends with an error.
func TestBrowsingAndDelaysSurviveALeaderKill(t *testing.T) {
	testenv.SoakOnly(t)
	options := sharedCluster.Options
	options.Routers = []cluster.Router{{Name: "router", To: []string{"a", "b", "c"}}, {Name: "edge", To: []string{"router"}, Edge: true}}
	s := actor.Begin(t, cluster.Start(t, options))
	router, edge := s.Cluster.Named("router"), s.Cluster.Named("edge")
	checkBrowsing(t, s, edge, router)

	const delay = 15 * time.Second
	jobs, start := s.Name("queued.delayed"), time.Now()
	publishAll(t, edge, jobs, delayed(delay), goamqp.NewMessage(nil), goamqp.NewMessage(nil))
	browser := dialRaw(t, edge, "browser").attach(browserAttach(jobs, ""), 1)
	browser.take("m1")
	consumer := dialRaw(t, router, "consumer").named("", jobs, 10)
	consumer.take("m1", "m2")
	s.LeaderOf(jobs).Kill()
	browser.Link.SetCredit(10, nil)
	browser.take("m2")
	if m := consumer.take("m0")[0]; time.Since(start) < delay || !m.Header.FirstAcquirer || m.Header.DeliveryCount != 0 {
		t.Errorf("the delayed message came after %v with the header %+v", time.Since(start), m.Header)
	}
	router.Kill()
	if d := browser.wantDetached(); d.Err == nil || d.Err.Condition != amqp.ErrCondDetachForced {
		t.Errorf("the browser ended with %v", d.Err)
	}
}
