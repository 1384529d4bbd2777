//go:build e2e

package broker

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func withNote(text string) func(admin.Bridge) bool {
	return func(b admin.Bridge) bool { return strings.Contains(strings.Join(b.Notes, "\n"), text) }
}

func TestEachSiteKeepsItsOwnBacklog(t *testing.T) {
	p := startPair(t, "in", oneNode, oneNode)
	forward := withRule("name: down, forward: true, address: cmd.#, broker: hub, mode: in")
	p.site.run("subscription create all cmd.#", forward)
	second := newLab(t, cluster.Start(t, oneNode))
	apply := applying(must(p.site.command("export"))(t))
	second.refused(apply, "the broker's `site`")
	second.run(withBroker("hub", p.uplinkURL()))
	second.refused(forward, "the broker's `site`")
	second.run(withBroker("hub", p.uplinkURL(), "site: second"), apply)
	sites := []*lab{p.site, second}
	backlogOf := func(l *lab) string { return must(l.via.API().Brokers(l.ctx))(t).Rules[0].Backlog() }
	for _, site := range sites {
		if notes := site.await("down", "in", inState("active")).Notes; len(notes) > 0 {
			t.Errorf("a new rule has the notes %q", notes)
		}
	}
	if backlogOf(p.site) == backlogOf(second) {
		t.Fatal("two sites share a backlog")
	}

	p.uplink.Disconnect()
	p.hub.fill(ids("m", 3), "cmd.valve")
	for _, site := range sites {
		name := must(site.via.API().Brokers(site.ctx))(t).Brokers[0].Site
		site.run("delete broker-rule down --yes", "delete broker hub --yes")
		site.run(withBroker("hub", "amqp://"+p.hub.via.AMQP, "site: "+name), forward)
		site.awaitBacklog("all", 3)
	}
}

func TestG06ReinstalledSiteGetsItsCommandsAndReportsItsLoss(t *testing.T) {
	p := startPair(t, "out", oneNode, oneNode)
	install := func(site *lab, url string) {
		site.run(withBroker("hub", url, "site: plant7"), "subscription create commands cmd.#",
			withRule("name: up, forward: true, address: tele.#, broker: hub, mode: out"),
			withRule("name: down, forward: true, address: cmd.#, broker: hub, mode: in"))
		site.await("down", "in", inState("active"))
	}
	awaitUnknownGap := func(l *lab, name string) {
		l.until("a gap of unknown size in "+name, func() bool { return l.subscription(name).UnknownGap == "upstream" })
	}
	p.hub.run("subscription create readings tele.#")
	install(p.site, p.uplinkURL())
	p.site.fill([]string{"arrives"}, "tele.pump")
	p.hub.awaitBacklog("readings", 1)
	if gap := p.hub.subscription("readings").UnknownGap + p.site.subscription("commands").UnknownGap; gap != "" {
		t.Errorf("a new site causes the gap %q", gap)
	}
	p.uplink.Disconnect()
	p.hub.fill(ids("m", 3), "cmd.valve")

	successor := newLab(t, cluster.Start(t, oneNode))
	p.hub.run("subscription rm readings --yes") // so the report has to wait
	install(successor, "amqp://"+p.hub.via.AMQP)
	successor.awaitBacklog("commands", 3)
	successor.await("up", "out", inState("active"))
	p.hub.run("subscription create readings tele.#")
	awaitUnknownGap(p.hub, "readings")
	awaitUnknownGap(successor, "commands")

	// With other addresses, a site cannot have the backlog.
	successor.run("delete broker-rule down --yes", withRule("name: down, forward: true, address: cmd.#, broker: hub, mode: in, prefix: other."))
	successor.await("down", "in", withError("down-plant7"))
	successor.await("down", "in", withError("`site`"))

	// The first site still exists, so the second has taken its commands.
	successor.via.Kill()
	p.uplink.Heal()
	p.site.await("down", "in", withNote("two sites have one name"))
	awaitUnknownGap(p.site, "commands")
}

func TestForwardingBacklogIsNotReplacedSilently(t *testing.T) {
	expiring := cluster.Options{Nodes: 1, Config: "policies: [{pattern: '#', default-expires-after: 1h, max-messages: 10000000}]"}
	p := startPair(t, "in", expiring, expiring)
	p.site.run("subscription create all tele.#")
	p.forward("max-messages: 18000000")
	p.await(withNote("instead of 18000000"))
	p.hub.fill([]string{"first"}, "tele.pump")
	p.site.awaitBacklog("all", 1)
	p.uplink.Disconnect()
	p.site.run(withRule("name: up, forward: true, address: up.#, broker: hub, mode: out"))
	for _, s := range []admin.Subscription{p.hub.subscription("tele"), p.site.subscription("up")} {
		if s.Name == "" || model.Bound(s.Limits.ExpiresAfterMS) != 0 || s.Limits.KeepsDropped() {
			t.Errorf("the backlog %q is missing, expires or keeps drops: %+v", s.Name, s.Limits)
		}
	}
	p.hub.run("subscription rm tele --yes")
	p.uplink.Heal()
	p.await(withNote("was removed"))
	p.site.until("a gap of unknown size", func() bool { return p.site.subscription("all").UnknownGap == "upstream" })
}

// No message follows the drops, and the pattern spans the shards of the receiving side.
func TestG06DropsReachQuietAddresses(t *testing.T) {
	t.Parallel()
	spread := cluster.Options{Nodes: 1, Shards: 3, Config: "policies: [{pattern: tele.#, namespace-depth: 2}]"}
	for direction, options := range map[string][2]cluster.Options{"out": {oneNode, spread}, "in": {spread, oneNode}} {
		t.Run(direction, func(t *testing.T) {
			p := startPair(t, direction, options[0], options[1])
			names := []string{"pump", "valve", "fan", "door"}
			for _, name := range names {
				p.target.run("subscription create " + name + " tele." + name)
			}
			p.forward()
			p.source.run("subscription pause tele")
			p.source.fill(ids("m", 7), "tele.pump")
			p.source.run("subscription purge tele --yes")
			for _, name := range names {
				p.target.until("the gap of "+name, func() bool { return p.target.subscription(name).Unreported == 7 })
			}
			p.source.run("subscription resume tele")
			p.source.fill([]string{"next"}, "tele.unstored", "tele.pump")
			p.target.awaitBacklog("pump", 1)
			_, gaps := p.target.takeAll("pump")
			p.target.wantGaps(gaps, "upstream:7")
		})
	}
}

func TestHarmfulChangesToForwardingAreRefused(t *testing.T) {
	p := startPair(t, "in", oneNode, oneNode)
	site := p.site
	site.run(withRule("name: down, forward: true, address: cmd.#, broker: hub, mode: in"))
	site.refused(withBroker("hub", p.uplinkURL(), site.login("other", password)), "would stay with the old user")
	site.refused(withBroker("hub", p.uplinkURL(), "site: other"), "under the old name")
	const rule = "broker-rules: [{name: down, broker: hub, forward: true, mode: in, "
	site.refused(applying(rule+"address: cmd.*}]", "--yes"), "without losing the backlog")
	site.refused(applying(rule+"address: cmd.*, broker-subscription: other}]"), "keeps filling")
	site.refused(applying(rule+"address: cmd.#, max-messages: 1}]"), "lowers the limits")
	site.refused(applying("broker-rules: []", "--prune"), "keeps filling")
	site.refused(withRule("name: x, forward: true, address: x, broker: hub, mode: out, keep-dropped: 1h"), "keeps no dropped messages")
	site.refused(withRule("name: x, forward: true, address: x, broker: hub, mode: out, expires-after: 1h"), "during an outage")
	site.refused(withRule("name: x, forward: true, address: x, broker: hub, mode: in, expires-after: 1h"), "during an outage")
	site.refused(withRule("name: x, forward: true, address: $events.#, broker: hub, mode: out"), "reserved")
	site.refused(withRule("name: x, forward: true, address: x, broker: hub, mode: out, prefix: _temp/"), "temporary")

	// Only backlogs with an address in common can make each other drop messages.
	site.run("subscription create a cmd.a.# --max-messages 1000", "subscription create b cmd.b.# --max-messages 1000")
	site.refused("subscription create valve cmd.a.valve", "drop")
	site.run("subscription create valve cmd.a.valve --yes", "subscription create c cmd.c.#")
}
