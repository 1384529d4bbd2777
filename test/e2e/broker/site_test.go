//go:build e2e

package broker

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// pair is a site and its hub. One of them is the source of the rule "tele", and the other its target.
type pair struct {
	site, hub      *lab
	source, target *lab
	direction      string
	uplink         *cluster.Proxy
}

var oneNode = cluster.Options{Nodes: 1}

func startPair(t *testing.T, direction string, site, hub cluster.Options) *pair {
	t.Parallel()
	p := &pair{site: newLab(t, cluster.Start(t, site)), hub: newLab(t, cluster.Start(t, hub)), direction: direction}
	p.source = map[string]*lab{"out": p.site, "in": p.hub}[direction]
	p.target = map[string]*lab{"out": p.hub, "in": p.site}[direction]
	p.uplink = cluster.NewProxy(t, p.hub.via.AMQP)
	p.site.run(withBroker("hub", p.uplinkURL(), "site: first"))
	return p
}

func inBothDirections(t *testing.T, o cluster.Options, test func(*testing.T, *pair)) {
	t.Parallel()
	for _, direction := range []string{"out", "in"} {
		t.Run(direction, func(t *testing.T) { test(t, startPair(t, direction, o, o)) })
	}
}

func (p *pair) uplinkURL() string { return "amqp://" + p.uplink.Address() }

// forward adds the rule "tele", whose backlog has the same name.
func (p *pair) forward(fields ...string) {
	p.addForwarding("tele", p.direction, fields)
	p.await(inState("active"))
}

// forwardBack adds the rule "back" for the opposite direction.
func (p *pair) forwardBack(fields ...string) {
	p.addForwarding("back", map[string]string{"in": "out", "out": "in"}[p.direction], fields)
}

func (p *pair) addForwarding(name, mode string, fields []string) {
	fields = append([]string{"name: " + name, "broker: hub, forward: true, address: tele.#, mode: " + mode}, fields...)
	if mode == "in" {
		fields = append(fields, "broker-subscription: "+name)
	}
	p.site.run(withRule(strings.Join(fields, ", "), "--yes"))
}

func (p *pair) await(ok func(admin.Bridge) bool) admin.Bridge {
	return p.site.await("tele", p.direction, ok)
}

func waitingAt(address, reason string) func(admin.Bridge) bool {
	return func(b admin.Bridge) bool {
		return b.State == "blocked" && strings.Contains(b.LastError, address) && strings.Contains(b.LastError, reason)
	}
}

// fill publishes each of ids to all addresses in turn.
func (l *lab) fill(ids []string, addresses ...string) {
	l.t.Helper()
	// When the store stalls, an anonymous sender may have 250 messages waiting for one address (reference/bounds.md).
	const maxUnsettledPerAddress = 200
	s := l.sender(l.via, "")
	for batch := range slices.Chunk(ids, maxUnsettledPerAddress) {
		var receipts []goamqp.SendReceipt
		for _, id := range batch {
			for _, address := range addresses {
				m := message(id, 10)
				m.Properties.To = &address
				receipts = append(receipts, must(s.SendWithReceipt(l.ctx, m, nil))(l.t))
			}
		}
		l.wantAccepted(receipts)
	}
}

func (l *lab) wantAccepted(receipts []goamqp.SendReceipt) {
	l.t.Helper()
	for _, receipt := range receipts {
		switch state := must(receipt.Wait(l.ctx))(l.t).(type) {
		case *goamqp.StateAccepted:
		case *goamqp.StateRejected:
			l.t.Fatalf("a publish was rejected: %v", state.Error)
		default:
			l.t.Fatalf("a publish ended with %T, want it accepted", state)
		}
	}
}

func (l *lab) awaitBacklog(name string, n int) {
	l.t.Helper()
	cluster.Eventually(l.t, timeout, func() bool {
		s := l.subscription(name)
		return s.Name == name && s.Error == "" && s.Messages == uint64(n)
	}, func() string {
		return fmt.Sprintf("the backlog of %s is %d, want %d", name, l.subscription(name).Messages, n)
	})
}

func (l *lab) subscriber(session *goamqp.Session, name string) *goamqp.Receiver {
	options := &goamqp.ReceiverOptions{Credit: 1000, Properties: map[string]any{"posthouse:subscription": name}}
	return must(session.NewReceiver(l.ctx, l.subscription(name).Address, options))(l.t)
}

// take accepts n messages. It returns their message-ids by address, and the sum of their gaps by cause.
func (l *lab) take(r *goamqp.Receiver, n int) (ids map[string][]string, gaps map[string]uint64) {
	l.t.Helper()
	ids = map[string][]string{}
	gaps = map[string]uint64{}
	for range n {
		m := must(r.Receive(l.ctx, nil))(l.t)
		address, _ := m.Annotations["x-opt-posthouse-address"].(string)
		ids[address] = append(ids[address], idOf(m))
		if gap, ok := m.Annotations["x-opt-posthouse-gap"].(map[string]any); ok {
			// A rolled-back source can cause a gap of unknown size. That has no counts, and go-amqp gives an empty map another type.
			causes, hasCounts := gap["causes"].(map[string]any)
			if !hasCounts {
				gaps["unknown"]++
			}
			for cause, count := range causes {
				gaps[cause] += count.(uint64)
			}
		}
		l.check(r.AcceptMessage(l.ctx, m))
	}
	return ids, gaps
}

// takeAll is take for the whole backlog of a subscription.
func (l *lab) takeAll(name string) (ids map[string][]string, gaps map[string]uint64) {
	l.t.Helper()
	r := l.subscriber(l.session(l.via), name)
	defer r.Close(l.ctx)
	return l.take(r, int(l.subscription(name).Messages))
}

func (l *lab) onceInOrder(got, want []string) {
	l.t.Helper()
	if !slices.Equal(got, want) {
		l.t.Errorf("not once and in order: got %d messages, want %d: %.300s", len(got), len(want), fmt.Sprint(got))
	}
}

func (l *lab) wantGaps(got map[string]uint64, want string) {
	l.t.Helper()
	if fmt.Sprint(got) != "map["+want+"]" {
		l.t.Errorf("reported gaps: got %v, want %s", got, want)
	}
}

// The target stores the messages, their outcomes are lost, and both sides are killed. Equal message-ids, the target's
// own deduplication and max-deliveries make no difference.
func TestG05ForwardedMessagesAreStoredOnce(t *testing.T) {
	options := cluster.Options{Nodes: 1, Config: "policies: [{pattern: tele.#, deduplicate: container}]"}
	inBothDirections(t, options, func(t *testing.T, p *pair) {
		p.target.run("subscription create all tele.#")
		p.forward("max-deliveries: 1")
		p.source.fill([]string{"first", "second"}, "tele.probe") // shows that the credit has arrived
		p.source.awaitBacklog("tele", 0)
		want := ids("m", 20)
		p.uplink.Silence(p.direction == "in", p.direction == "out")
		p.source.fill(want[:5], "tele.pump", "tele.valve")
		p.target.awaitBacklog("all", 12)
		p.uplink.Disconnect()
		p.await(inState("down"))
		p.source.fill(want[5:], "tele.pump", "tele.valve")
		p.source.awaitBacklog("tele", 40)
		for _, l := range []*lab{p.site, p.hub} {
			l.via.Kill()
			l.via.Restart()
		}
		p.uplink.Heal()
		p.source.awaitBacklog("tele", 0)
		got, gaps := p.target.takeAll("all")
		p.target.onceInOrder(got["tele.pump"], want)
		p.target.onceInOrder(got["tele.valve"], want)
		p.target.wantGaps(gaps, "")
	})
}

// The source is rolled back, and gives the numbers of stored messages to new ones. In one direction a delayed message keeps the
// floor from showing that.
func TestG01RolledBackSourceLosesNoMessage(t *testing.T) {
	inBothDirections(t, oneNode, func(t *testing.T, p *pair) {
		p.target.run("subscription create pump tele.pump")
		p.forward()
		delayed := 0
		if p.direction == "out" {
			m := message("delayed", 1)
			m.Annotations = goamqp.Annotations{"x-opt-delivery-delay": time.Hour.Milliseconds()}
			p.source.check(p.source.sender(p.source.via, "tele.valve").Send(p.source.ctx, m, nil))
			delayed++
		}
		node := p.source.via
		snapshot := filepath.Join(t.TempDir(), "data")
		copyData := func(to, from string) {
			node.Kill()
			p.source.check(os.RemoveAll(to))
			p.source.check(exec.Command("cp", "-a", from, to).Run())
			node.Restart()
			p.source.WaitReady(timeout)
		}
		copyData(snapshot, node.Dir)
		want := ids("m", 10)
		for round := range 2 {
			if round == 1 {
				copyData(node.Dir, snapshot)
			}
			p.source.fill(want, "tele.pump") // the same bytes in both rounds
			p.source.awaitBacklog("tele", delayed)
			got, _ := p.target.takeAll("pump")
			p.target.onceInOrder(got[""], want)
			p.target.awaitBacklog("pump", 0)
		}
	})
}

// The backlog overflows meanwhile, and the first subscription gets a gap.
func TestG01RuleWaitsForTheFirstSubscription(t *testing.T) {
	inBothDirections(t, oneNode, func(t *testing.T, p *pair) {
		want := ids("m", testenv.Size(600, 45_000)) // for two addresses, more than the prefetch
		p.forward(fmt.Sprint("max-messages: ", 2*len(want)))
		p.source.run("subscription pause tele")
		p.source.fill(ids("dropped", 7), "tele.pump")
		p.source.fill(want, "tele.valve", "tele.pump")
		p.source.run("subscription resume tele")
		p.await(waitingAt("tele.valve", "no queue or durable subscription"))

		p.target.run("subscription create pump tele.pump")
		p.source.awaitBacklog("tele", 0)
		p.await(inState("active"))
		got, gaps := p.target.takeAll("pump")
		p.target.onceInOrder(got[""], want)
		p.target.wantGaps(gaps, "upstream:7")
	})
}

// The pattern spans shards, and the hub stores only some of its addresses.
func TestG01HistoriesRemovedSubscriptionsAndTheWayBackDoNotEndTheWait(t *testing.T) {
	p := startPair(t, "out", oneNode, cluster.Options{
		Nodes: 1, Shards: 3, Env: map[string]string{"POSTHOUSE_LIMITS_UNDELETE": "1h"},
		Config: "policies: [{pattern: tele.#, namespace-depth: 2}, {pattern: tele.fan, retain-age: 1h}]",
	})
	p.hub.run("subscription create pump tele.pump", "subscription rm pump --yes")
	p.forward()
	p.site.run(withRule("name: back, forward: true, address: tele.door, broker: hub, mode: in", "--yes"))
	p.site.await("back", "in", inState("active"))
	p.site.fill([]string{"waits"}, "tele.valve", "tele.pump", "tele.fan", "tele.door")
	p.await(waitingAt("tele.", "no queue or durable subscription"))
	p.site.awaitBacklog("tele", 4)

	// No message follows these drops. The first subscription gets a gap for them, and later ones on any shard do not.
	p.site.run("subscription purge tele --yes")
	p.hub.run("subscription undelete pump")
	p.hub.until("the gap", func() bool { return p.hub.subscription("pump").Unreported == 4 })
	for _, name := range []string{"valve", "fan", "door"} {
		p.hub.run("subscription create " + name + " tele." + name + " --yes")
		p.site.fill([]string{"later"}, "tele."+name)
		p.hub.awaitBacklog(name, 1)
		_, gaps := p.hub.takeAll(name)
		p.hub.wantGaps(gaps, "")
	}
}

func TestG14MessageThatCanNeverFitDoesNotStopTheRule(t *testing.T) {
	p := startPair(t, "out", oneNode, cluster.Options{Nodes: 1, Config: "policies: [{pattern: tele.#, allow-reject: true}]"})
	p.hub.run("subscription create pump tele.pump --max-bytes 10KiB --overflow reject")
	p.forward()
	s := p.site.sender(p.site.via, "tele.pump")
	for _, m := range []*goamqp.Message{message("inline", 20<<10), message("uploaded", 3<<20), message("small", 1)} {
		p.site.check(s.Send(p.site.ctx, m, nil))
	}
	p.hub.awaitBacklog("pump", 1)
	p.hub.until("the gap", func() bool { return p.hub.subscription("pump").Unreported == 2 })
}

func TestG14ForwardedMessageIsALocalPublish(t *testing.T) {
	p := startPair(t, "out", oneNode, cluster.Options{
		Nodes: 1, Config: "policies: [{pattern: tele.door, unrouted: release}]", Env: map[string]string{"POSTHOUSE_LIMITS_UNDELETE": "1h"},
	})
	want := ids("m", 20)
	selector := " --selector amqp.message_id='" + want[9] + "'"
	p.hub.run("subscription create alarms tele.pump"+selector, "subscription create never tele.door --selector x=1",
		"subscription create forgotten tele.fan --max-messages 5")
	asQueue := &goamqp.SenderOptions{TargetCapabilities: []string{"queue"}}
	p.hub.publish(must(p.hub.session(p.hub.via).NewSender(p.hub.ctx, "tele.gone", asQueue))(t), "creates the queue")
	p.hub.run("queue rm tele.gone --yes")
	live := must(p.hub.session(p.hub.via).NewReceiver(p.hub.ctx, "tele.#", &goamqp.ReceiverOptions{Credit: 100}))(t)
	p.forward()
	addresses := []string{"tele.pump", "tele.fan", "tele.unstored"}
	p.site.fill(want, addresses...)
	p.site.awaitBacklog("tele", 0)
	p.hub.awaitBacklog("alarms", 1)
	p.hub.awaitBacklog("forgotten", 5)
	got, _ := p.hub.take(live, len(want)*len(addresses))
	for _, address := range addresses {
		p.hub.onceInOrder(got[address], want)
	}
	p.hub.check(live.Close(p.hub.ctx))

	// A removed queue refuses a message for good.
	p.site.fill([]string{"refused"}, "tele.gone")
	p.hub.until("a gap", func() bool { return p.hub.subscription("alarms").Unreported == 1 })

	// A released message stops the other addresses too.
	p.site.fill([]string{"released"}, "tele.door")
	p.await(waitingAt("tele.door", "released"))
	p.site.fill([]string{"behind"}, "tele.unstored")
	p.site.awaitBacklog("tele", 2)
	p.hub.run("subscription create all tele.#")
	p.hub.awaitBacklog("all", 2)
}

func TestG06RuleShowsWhatItDiscards(t *testing.T) {
	inBothDirections(t, oneNode, func(t *testing.T, p *pair) {
		p.target.run("subscription create pump tele.pump --selector amqp.message_id='m-000'")
		p.forward()
		p.source.fill(ids("m", 3), "tele.pump")
		p.await(func(b admin.Bridge) bool { return b.Accepted == 3 && b.Discarded == 2 })
		p.source.fill(ids("m", 3), "tele.valve")
		p.await(func(b admin.Bridge) bool {
			return b.Discarded == 5 && strings.Contains(b.LastError, `"tele.valve" was discarded`)
		})
		p.source.awaitBacklog("tele", 0)
		p.target.awaitBacklog("pump", 1)
	})
}

// The hub remembers through a restart that the consumer works.
func TestG06SiteDoesNotFloodAWorkingConsumer(t *testing.T) {
	p := startPair(t, "out", oneNode, oneNode)
	p.hub.run("subscription create pump tele.pump --max-messages 50")
	p.hub.fill([]string{"first"}, "tele.pump")
	p.hub.takeAll("pump")
	p.hub.awaitBacklog("pump", 0)
	p.hub.via.Kill()
	p.hub.via.Restart()
	p.forward()
	want := ids("m", 200)
	p.site.fill(want, "tele.pump")
	p.await(waitingAt("tele.pump", "is full"))
	got, gaps := p.hub.take(p.hub.subscriber(p.hub.session(p.hub.via), "pump"), len(want))
	p.hub.onceInOrder(got[""], want)
	p.hub.wantGaps(gaps, "")
}

// The consumer has had nothing to acknowledge. A non-durable receiver gets no copies of the refused attempts (G5).
func TestG06SiteDoesNotFloodAnIdleConsumer(t *testing.T) {
	p := startPair(t, "out", oneNode, oneNode)
	p.hub.run("subscription create pump tele.pump --max-messages 50")
	idle := p.hub.subscriber(p.hub.session(p.hub.via), "pump")
	live := must(p.hub.session(p.hub.via).NewReceiver(p.hub.ctx, "tele.pump", &goamqp.ReceiverOptions{Credit: 1000}))(t)
	p.forward()
	want := ids("m", 80)
	p.site.fill(want[:79], "tele.pump")
	p.await(waitingAt("tele.pump", "is full"))
	p.site.fill(want[79:], "tele.pump")
	for _, r := range []*goamqp.Receiver{idle, live} {
		got, gaps := p.hub.take(r, len(want))
		p.hub.onceInOrder(got[""], want)
		p.hub.wantGaps(gaps, "")
	}
}

func TestG14RuleContinuesWhenTheConsumerHasStopped(t *testing.T) {
	testenv.SoakOnly(t)
	p := startPair(t, "out", oneNode, oneNode)
	p.hub.run("subscription create pump tele.pump --max-messages 5")
	p.forward()
	p.hub.fill([]string{"first"}, "tele.pump")
	p.hub.takeAll("pump")
	p.hub.awaitBacklog("pump", 0)
	withoutCredit := &goamqp.ReceiverOptions{Credit: -1, Properties: map[string]any{"posthouse:subscription": "pump"}}
	must(p.hub.session(p.hub.via).NewReceiver(p.hub.ctx, "tele.pump", withoutCredit))(t)
	p.site.fill(ids("m", 20), "tele.pump")
	p.await(waitingAt("tele.pump", "is full"))
	cluster.Eventually(t, 30*time.Second+timeout, func() bool { return p.hub.subscription("pump").Unreported == 15 },
		func() string { return "the subscription to overflow" })
}

// The hub has room for the small message, but not for the one before it.
func TestG03ForwardedMessageDoesNotPassARefusedOne(t *testing.T) {
	p := startPair(t, "out", oneNode, oneNode)
	p.hub.run("subscription create pump tele.pump --max-bytes 100KiB")
	p.forward()
	p.site.fill([]string{"first"}, "tele.pump")
	p.site.awaitBacklog("tele", 0)
	p.hub.takeAll("pump") // so that the rule waits for room
	p.hub.awaitBacklog("pump", 0)
	p.site.run("subscription pause tele")
	s := p.site.sender(p.site.via, "tele.pump")
	for _, m := range []*goamqp.Message{message("fits", 60<<10), message("waits", 60<<10), message("small", 1)} {
		p.site.check(s.Send(p.site.ctx, m, nil))
	}
	p.site.run("subscription resume tele")
	p.await(waitingAt("tele.pump", "is full"))
	got, _ := p.hub.take(p.hub.subscriber(p.hub.session(p.hub.via), "pump"), 3)
	p.hub.onceInOrder(got[""], []string{"fits", "waits", "small"})
}

// One pattern is forwarded both ways. Neither the messages nor the reports of drops return to where they came from.
func TestG06DropsReachTheOtherSideOnce(t *testing.T) {
	inBothDirections(t, oneNode, func(t *testing.T, p *pair) {
		p.source.run("subscription create all tele.#")
		p.target.run("subscription create all tele.#", "subscription create other other")
		p.forward("max-messages: 10")
		p.forwardBack()
		p.target.awaitBacklog("back", 0)
		live := p.target.subscriber(p.target.session(p.target.via), "all")
		p.source.run("subscription pause tele")
		want := ids("m", 100)
		p.source.fill(want, "tele.pump")
		p.source.run("subscription resume tele")
		got, gaps := p.target.take(live, 10)
		p.target.onceInOrder(got["tele.pump"], want[90:])
		p.target.wantGaps(gaps, "upstream:90")

		p.target.fill([]string{"reply"}, "tele.pump", "other")
		p.target.awaitBacklog("back", 0)
		p.source.fill([]string{"last"}, "tele.pump")
		got, gaps = p.target.take(live, 2)
		p.target.onceInOrder(got["tele.pump"], []string{"reply", "last"})
		p.target.wantGaps(gaps, "")
		got, gaps = p.source.takeAll("all")
		p.source.onceInOrder(got["tele.pump"], append(want, "reply", "last"))
		p.source.wantGaps(gaps, "")
		_, gaps = p.target.takeAll("other")
		p.target.wantGaps(gaps, "")

		// The backlog of the opposite rule is no subscriber.
		p.target.run("subscription rm all --yes")
		p.source.fill([]string{"unwanted"}, "tele.pump")
		p.await(waitingAt("tele.pump", "no queue or durable subscription"))
	})
}

func TestG13HubAuthorizesEachForwardedMessage(t *testing.T) {
	const siteAnnotation = "x-opt-posthouse-site"
	ca, _ := newCA(t)
	secure := cluster.Options{
		Nodes: 1, CA: ca, Users: map[string]string{"alice": password}, Env: map[string]string{"POSTHOUSE_AMQP_PLAIN_WITHOUT_TLS": "true"},
	}
	p := startPair(t, "out", secure, secure)
	asAlice := func(l *lab) *goamqp.Session {
		conn := must(actor.Dial(l.via, "", actor.User{Name: "alice", Password: password}))(t)
		t.Cleanup(func() { conn.Close() })
		return must(conn.NewSession(l.ctx, nil))(t)
	}
	p.hub.run("role add site --send p7/tele.valve", "subscription create all p7/# --owner alice")
	p.hub.runWithPassword("user add site --role site", password)
	p.site.run(withBroker("hub", p.uplinkURL(), p.site.login("site", password)))
	p.forward("prefix: p7/")
	signed := message("signed", 1)
	signed.Annotations = goamqp.Annotations{siteAnnotation: "another"}
	signed.Properties.UserID = []byte("alice")
	sender := must(asAlice(p.site).NewSender(p.site.ctx, "tele.pump", nil))(t)
	p.site.publish(sender, "unsigned") // needs the permission too, because it could bring a gap
	p.await(waitingAt("p7/tele.pump", "send permission"))
	p.hub.run("role set site --send p7/#")
	p.await(waitingAt("p7/tele.pump", "forward permission"))
	p.hub.run("role set site --forward p7/#")
	p.site.check(sender.Send(p.site.ctx, signed, nil))
	all := p.hub.subscriber(asAlice(p.hub), "all")
	p.hub.take(all, 1)
	m := must(all.Receive(p.hub.ctx, nil))(t)
	if address := m.Annotations["x-opt-posthouse-address"]; string(m.Properties.UserID) != "alice" || address != "p7/tele.pump" {
		t.Errorf("got a message from %q to %v, want one from alice to p7/tele.pump", m.Properties.UserID, address)
	}
	if site := m.Annotations[siteAnnotation]; site != "site" {
		t.Errorf("the message names the site %v, want its login", site)
	}
	p.hub.check(must(asAlice(p.hub).NewSender(p.hub.ctx, "p7/tele.pump", nil))(t).Send(p.hub.ctx, signed, nil))
	if site := must(all.Receive(p.hub.ctx, nil))(t).Annotations[siteAnnotation]; site != nil {
		t.Errorf("a client poses as the site %v", site)
	}
}

func TestForwardingRuleInAManifest(t *testing.T) {
	p := startPair(t, "out", oneNode, oneNode)
	file := filepath.Join(t.TempDir(), "site.yaml")
	manifest := `
subscriptions: []
broker-rules:
  - {name: tele, broker: hub, mode: out, forward: true, address: tele.#, max-messages: 500}
  - {name: cmd, broker: hub, mode: in, forward: true, address: cmd, prefix: p7/, max-age: 1h, max-bytes: 1MiB, max-messages: 1000000}
`
	apply := func(text string) string {
		p.site.check(os.WriteFile(file, []byte(text), 0o600))
		return must(p.site.command("apply --prune --yes -o json -f " + file))(t)
	}
	apply(manifest)
	for _, again := range []string{manifest, must(p.site.command("export"))(t)} {
		if out := apply(again); strings.Count(out, `"action"`) != strings.Count(out, `"unchanged"`) {
			t.Errorf("applying again made changes: %s", out)
		}
	}
	if limit := p.site.subscription("tele").Limits.MaxMessages; limit != 500 {
		t.Errorf("the backlog's max-messages is %d, want 500", limit)
	}
	p.site.await("cmd", "in", inState("active"))
	p.site.run("subscription create local cmd")
	p.hub.fill([]string{"open"}, "p7/cmd")
	p.site.awaitBacklog("local", 1)

	p.site.refused(withRule("name: twice, forward: true, address: tele.pump, broker: hub, mode: out"), "would arrive twice")
	if p.site.subscription("twice").Name != "" {
		t.Error("a refused rule has left its subscription behind")
	}
	p.site.run(withBroker("hub", "amqp://"+p.site.via.AMQP))
	p.await(withError("own cluster"))
	p.site.run(withBroker("hub", newFake(t).url()))
	p.await(withError("cannot forward"))
}

func TestOnlyOversizedForwardedMessagesAreDeadLettered(t *testing.T) {
	testenv.SoakOnly(t)
	large := cluster.Options{Nodes: 1, Config: "policies: [{pattern: tele.#, dead-letter-address: dead}, {pattern: dead, type: queue}]"}
	small := cluster.Options{Nodes: 1, Env: map[string]string{"POSTHOUSE_AMQP_MAX_MESSAGE_SIZE": "12MiB"}}
	for direction, options := range map[string][2]cluster.Options{"out": {large, small}, "in": {small, large}} {
		t.Run(direction, func(t *testing.T) {
			p := startPair(t, direction, options[0], options[1])
			p.forward()
			s := p.source.sender(p.source.via, "tele.camera")
			for _, m := range []*goamqp.Message{message("large", 10<<20), message("oversized", 30<<20), message("small", 1)} {
				p.source.check(s.Send(p.source.ctx, m, nil))
			}
			p.await(waitingAt("tele.camera", "no queue"))
			p.target.run("subscription create all tele.#")
			p.source.awaitBacklog("tele", 0)
			p.source.awaitBacklog("dead", 1)
			p.source.publish(s, "last")
			p.source.awaitBacklog("tele", 0)
			got, gaps := p.target.takeAll("all")
			p.target.onceInOrder(got["tele.camera"], []string{"large", "small", "last"})
			p.target.wantGaps(gaps, "upstream:1")
		})
	}
}

// Both clusters have three members, one address is not stored, and another finds its subscription full again and again.
func TestG05ForwardingSurvivesKillsAndCuts(t *testing.T) {
	testenv.SoakOnly(t)
	inBothDirections(t, cluster.Options{Config: "policies: [{pattern: tele.#, allow-reject: true}]"}, func(t *testing.T, p *pair) {
		p.target.run("subscription create pump tele.pump", "subscription create fan tele.fan --max-messages 3000 --overflow reject")
		p.forward()
		p.uplink.Disconnect()
		want := ids("m", 30_000)
		p.source.fill(want, "tele.pump", "tele.valve", "tele.fan")
		p.uplink.Heal()
		p.uplink.Delay(50*time.Millisecond, 20*time.Millisecond)
		for round := range 12 {
			p.target.WaitReady(timeout)
			p.target.run(fmt.Sprint("subscription set fan --max-messages ", 3000+round*2400))
			p.site.until("progress", func() bool { return p.target.subscription("pump").Messages > uint64(round)*2400 })
			if round%2 == 0 {
				p.uplink.Break()
				continue
			}
			victim := slices.Concat(p.hub.Nodes, p.site.Nodes)[round/2]
			victim.Kill()
			victim.Restart()
		}
		p.site.WaitReady(timeout)
		p.hub.WaitReady(timeout)
		p.target.run("subscription set fan --max-messages 100000")
		p.source.awaitBacklog("tele", 0)
		for _, name := range []string{"pump", "fan"} {
			got, gaps := p.target.takeAll(name)
			p.target.onceInOrder(got[""], want)
			p.target.wantGaps(gaps, "")
		}
	})
}
