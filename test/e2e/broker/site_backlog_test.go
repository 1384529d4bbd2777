//go:build e2e

package broker

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// manifestFile returns the path of a new file with the given text.
func (l *lab) manifestFile(text string) string {
	file := filepath.Join(l.t.TempDir(), "site.yaml")
	l.check(os.WriteFile(file, []byte(text), 0o600))
	return file
}

func withNote(text string) func(admin.Bridge) bool {
	return func(b admin.Bridge) bool { return strings.Contains(strings.Join(b.Notes, "\n"), text) }
}

func TestEachSiteKeepsItsOwnBacklog(t *testing.T) {
	p := startPair(t, "in", oneNode, oneNode)
	const forward = "broker forward down cmd.# --from hub"
	p.site.run("subscription create all cmd.#", forward)
	second := newLab(t, cluster.Start(t, oneNode))
	apply := "apply -f " + second.manifestFile(must(p.site.command("export"))(t))
	second.refused(apply, "--site NAME")
	second.run("broker add hub --url amqp://" + p.uplink.Address())
	second.refused(forward, "--site NAME")
	second.run("broker set hub --site second", apply)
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
		site.run("broker rule rm down --yes", "broker rm hub --yes")
		site.run("broker add hub --site "+name+" --url amqp://"+p.hub.via.AMQP, forward)
		site.awaitBacklog("all", 3)
	}
}

func TestG06ReinstalledSiteGetsItsCommandsAndReportsItsLoss(t *testing.T) {
	p := startPair(t, "out", oneNode, oneNode)
	install := func(site *lab) {
		site.run("broker set hub --site plant7", "subscription create commands cmd.#",
			"broker forward up tele.# --to hub", "broker forward down cmd.# --from hub")
		site.await("down", "in", inState("active"))
	}
	awaitUnknownGap := func(l *lab, name string) {
		l.until("a gap of unknown size in "+name, func() bool { return l.subscription(name).UnknownGap == "upstream" })
	}
	p.hub.run("subscription create readings tele.#")
	install(p.site)
	p.site.fill([]string{"arrives"}, "tele.pump")
	p.hub.awaitBacklog("readings", 1)
	if gap := p.hub.subscription("readings").UnknownGap + p.site.subscription("commands").UnknownGap; gap != "" {
		t.Errorf("a new site causes the gap %q", gap)
	}
	p.uplink.Disconnect()
	p.hub.fill(ids("m", 3), "cmd.valve")

	successor := newLab(t, cluster.Start(t, oneNode))
	successor.run("broker add hub --url amqp://" + p.hub.via.AMQP)
	p.hub.run("subscription rm readings --yes") // so the report has to wait
	install(successor)
	successor.awaitBacklog("commands", 3)
	successor.await("up", "out", inState("active"))
	p.hub.run("subscription create readings tele.#")
	awaitUnknownGap(p.hub, "readings")
	awaitUnknownGap(successor, "commands")

	// With other addresses, a site cannot have the backlog.
	successor.run("broker rule rm down --yes", "broker forward down cmd.# --from hub --prefix other.")
	successor.await("down", "in", withError("down-plant7"))
	successor.await("down", "in", withError("--site"))

	// The first site still exists, so the second has taken its commands.
	successor.via.Kill()
	p.uplink.Heal()
	p.site.await("down", "in", withNote("two sites have one name"))
	awaitUnknownGap(p.site, "commands")
}

func TestForwardingBacklogIsNotReplacedSilently(t *testing.T) {
	expiring := cluster.Options{Nodes: 1, Config: "policies: [{pattern: '#', default-expires-after: 1h}]"}
	p := startPair(t, "in", expiring, expiring)
	p.site.run("subscription create all tele.#")
	p.forward("--max-messages 18000000")
	p.await(withNote("instead of 18000000"))
	p.hub.fill([]string{"first"}, "tele.pump")
	p.site.awaitBacklog("all", 1)
	p.uplink.Disconnect()
	p.site.run("broker forward up up.# --to hub")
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
			p.forward("")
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
	site.run("broker forward down cmd.# --from hub")
	login := admin.BrokerSettings{User: new("other"), Password: new(password)}
	_, err := site.via.API().UpdateBroker(site.ctx, admin.UpdateBrokerRequest{NameRef: admin.NameRef{Name: "hub"}, BrokerSettings: login})
	if err == nil || !strings.Contains(err.Error(), "would stay with the old user") {
		t.Errorf("changing the login: got %v, want a refusal", err)
	}
	site.refused("broker set hub --site other", "under the old name")
	const rule = "broker-rules: [{name: down, broker: hub, forward: true, mode: in, "
	site.refused("apply --yes -f "+site.manifestFile(rule+"address: cmd.*}]"), "without losing the backlog")
	site.refused("apply -f "+site.manifestFile(rule+"address: cmd.*, broker-subscription: other}]"), "keeps filling")
	site.refused("apply -f "+site.manifestFile(rule+"address: cmd.#, max-messages: 1}]"), "lowers the limits")
	site.refused("apply --prune -f "+site.manifestFile("broker-rules: []"), "keeps filling")
	site.refused("broker forward x x --to hub --keep-dropped 1h", "keeps no dropped messages")
	site.refused("broker forward x x --to hub --expires-after 1h", "during an outage")
	site.refused("broker forward x x --from hub --expires-after 1h", "during an outage")
	site.refused("broker forward x $events.# --to hub", "reserved")
	site.refused("broker forward x x --to hub --prefix _temp/", "temporary")

	// Only backlogs with an address in common can make each other drop messages.
	site.run("subscription create a cmd.a.#", "subscription create b cmd.b.#")
	site.refused("subscription create valve cmd.a.valve", "drop")
	site.run("subscription create valve cmd.a.valve --yes", "subscription create c cmd.c.#")
}
