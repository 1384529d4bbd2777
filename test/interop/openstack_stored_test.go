//go:build external

package interop

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// requestQueue is the queue of the topic on which testdata/openstack.py serves.
const requestQueue = "openstack.org/om/rpc/queue/_/nova/compute"

// testUnconfirmedRequests cuts a server off between its acknowledgement and the confirmation. The request must run exactly
// once, whether or not the cluster has received the acknowledgement.
func testUnconfirmedRequests(t *testing.T, env driverEnv) {
	n := startOpenStackCluster(t, cluster.Options{Nodes: 1}).Nodes[0]
	url, proxy := transportURL(n.AMQP), cluster.NewProxy(t, n.AMQP)
	s, other := env.start(t), env.start(t)
	s.must("serve(%q, 'one')", transportURL(proxy.Address()))
	castAndHoldAcknowledgement := func(value string) {
		s.want(s.eval("call(%q, 'who')", url), "one")
		proxy.Silence(true, false)
		s.must("cast(%q, %q)", url, value)
		s.waitTrue("unconfirmed('one') == 1")
		s.output.waitFor(t, "ran "+value, 0)
	}

	castAndHoldAcknowledgement("confirmation lost")
	proxy.Silence(false, true)
	waitNamedSubscription(t, n, requestQueue, "acknowledged", allAcked(2))
	proxy.Disconnect()
	proxy.Heal()
	s.output.waitFor(t, "ran confirmation lost", 1)

	castAndHoldAcknowledgement("delivered to the same server")
	proxy.Disconnect()
	proxy.Heal()
	waitNamedSubscription(t, n, requestQueue, "acknowledged", allAcked(4))
	s.output.waitFor(t, "ran delivered to the same server", 1)

	castAndHoldAcknowledgement("delivered to another server")
	proxy.Disconnect()
	other.must("serve(%q, 'two')", url)
	other.output.waitFor(t, "ran delivered to another server", 1)
	proxy.Heal()
	s.want(s.eval("call(%q, 'who', server='one')", url), "one")
	s.must("stop('one')") // waits for the claim
	s.want(s.eval("recorded"), "['confirmation lost', 'delivered to the same server']")
}

// testBusyServer checks that a server without a free worker leaves its backlog in the cluster, where it survives a kill.
func testBusyServer(t *testing.T, env driverEnv) {
	const casts, window = 60, 20
	n := startOpenStackCluster(t, cluster.Options{Nodes: 1}).Nodes[0]
	url, s, busy := transportURL(n.AMQP), env.start(t), env.start(t)
	busy.must("serve(%q, 'busy', workers=1)", url)
	s.must("client(%q).cast({}, 'block', value='first')", url)
	busy.output.waitFor(t, "ran first", 1)
	s.want(s.eval("len([cast(%q, n) for n in range(%d)])", url, casts), fmt.Sprint(casts))
	waitNamedSubscription(t, n, requestQueue, "left with all but one window", func(s admin.Subscription) bool {
		return s.Messages == casts-window && s.InFlight == 0
	})

	busy.cmd.Process.Kill()
	s.must("serve(%q, 'next')", url)
	s.waitTrue(fmt.Sprintf("sorted(recorded) == list(range(%d, %d))", window, casts))
}

// testAbandonedServers checks that a server which is gone for good leaves nothing behind, and blocks no caller.
func testAbandonedServers(t *testing.T, env driverEnv) {
	n := startOpenStackCluster(t, cluster.Options{Nodes: 1}).Nodes[0]
	url, s, victim := transportURL(n.AMQP), env.start(t), env.start(t)
	waitFanoutSubscriptions := func(want int) {
		t.Helper()
		var all []admin.Subscription
		cluster.Eventually(t, timeout, func() bool {
			all = nil
			err := n.Get(admin.PathSubscriptions, &all)
			all = slices.DeleteFunc(all, func(s admin.Subscription) bool { return !strings.HasPrefix(s.Name, "fanout@") })
			return err == nil && len(all) == want
		}, func() string { return fmt.Sprintf("fanout subscriptions = %+v, want %d", all, want) })
	}
	s.must("serve(%q, 'stopped')", url)
	victim.must("serve(%q, 'killed')", url+"?fanout_expiry=1")
	waitFanoutSubscriptions(2)
	s.must("stop('stopped')")
	victim.cmd.Process.Kill()
	waitFanoutSubscriptions(0)

	queue := requestQueue + ".killed"
	waitNamedSubscription(t, n, queue, "limited in time", func(s admin.Subscription) bool {
		return s.Limits.MaxAge() == 7*24*time.Hour && s.Limits.ExpiresAfter() == 24*time.Hour
	})
	if _, err := n.Command("subscription", "set", queue, "--max-messages", "2", "--yes"); err != nil {
		t.Fatal(err)
	}
	s.want(s.eval("[cast(%q, n, server='killed') for n in range(5)]", url), "MessageDeliveryFailure", queue)
}

// testServersFollowTheQuorum checks that servers, listeners and callers leave a partitioned node, but stay connected while no
// node has a quorum.
func testServersFollowTheQuorum(t *testing.T, env driverEnv) {
	testenv.SoakOnly(t)
	c := startOpenStackCluster(t, cluster.Options{Proxies: true})
	s, stranded := env.start(t), routeTo(t, c, c.Nodes[0])
	majority, direct := transportURL(c.Nodes[1].AMQP), stranded.url+"?mode=direct"
	s.must("serve(%q, 'one') or listen(%[1]q, 'default')", stranded.url)
	s.want(s.eval("call(%q, 'who')", stranded.url), "one")
	s.want(s.eval("call(%q, 'who')", direct), "one")

	c.Partition(0)
	s.waitLog("Looking for a node with a quorum")
	s.must("cast(%q, 'fanout', fanout=True) or notify(%[1]q, 1, 1)", majority)
	s.want(s.eval("call(%q, 'who')", direct), "one")
	if slices.ContainsFunc(s.lines("log "), func(l string) bool { return strings.Contains(l, "Lost the connection") }) {
		t.Error("a connection was closed although no better node was reachable")
	}

	stranded.allowOthers()
	s.want(s.eval("call(%q, 'who', server='one')", majority), "one")
	s.want(s.eval("call(%q, 'who', server='one')", stranded.url), "one")
	s.output.waitFor(t, "ran fanout", 1)
	s.output.waitFor(t, "default got 1", 1)
}

// testPlannedRestart stops each node in turn, twice, under calls, jobs and fanouts. Nothing may fail or run twice. The jobs are
// casts and notifications whose handlers take a while, but less than amqp.drain.
func testPlannedRestart(t *testing.T, env driverEnv) {
	testenv.SoakOnly(t)
	c := startOpenStackCluster(t, cluster.Options{})
	url := transportURL(c.Nodes[0].AMQP, c.Nodes[1].AMQP, c.Nodes[2].AMQP)
	s := env.start(t)
	const servers = 3
	for i, n := range c.Nodes {
		route := routeTo(t, c, n) // so that each restart moves a server and a listener
		s.must("serve(%q, 'host%d') or listen(%[1]q, 'job-%[2]d', seconds=0.3)", route.url, i)
		route.allowOthers()
	}
	load := func(expression string) func() string {
		return s.begin("repeat('enough', lambda n: "+expression+" or time.sleep(0.1))", url)
	}
	calls := load("call(%q, 'work', f'call {n}')")
	casts := load("client(%q).cast({}, 'work', value=f'cast {n}')")
	fanouts := load("cast(%q, f'fanout {n}', fanout=True)")
	jobs := load("notify(%q, n, n)")
	for _, n := range slices.Concat(c.Nodes, c.Nodes) {
		s.waitProgress(20, "ran call ", "ran cast ", "ran fanout ", "job got ")
		if err := n.Terminate(); err != nil {
			t.Fatal(err)
		}
		n.Restart()
		c.WaitReady(timeout)
	}
	s.must("release('enough')")

	kinds := []struct {
		prefix      string
		total, each int
	}{
		{"ran call ", s.count(calls()), 1},
		{"ran cast ", s.count(casts()), 1},
		{"ran fanout ", s.count(fanouts()), servers},
		{"job got ", s.count(jobs()), 1},
	}
	for _, kind := range kinds {
		t.Logf("%s%d", kind.prefix, kind.total)
		for n := 1; n <= kind.total; n++ {
			s.output.waitFor(t, fmt.Sprint(kind.prefix, n), kind.each)
		}
	}
}

// testDrainDuringBacklog stops the node of a listener that has prefetched more than it can handle within amqp.drain.
func testDrainDuringBacklog(t *testing.T, env driverEnv) {
	const total = 100 // the default prefetch
	c := startOpenStackCluster(t, cluster.Options{})
	stays := transportURL(c.Nodes[1].AMQP)
	s := env.start(t)
	s.must("notify(%q, 1, %d)", stays, total)
	s.must("listen(%q, 'job-slow', seconds=0.7, workers=3)", transportURL(c.Nodes[0].AMQP))
	waitNamedSubscription(t, c.Nodes[1], notificationQueue, "all prefetched", func(s admin.Subscription) bool {
		return s.InFlight == s.Messages
	})
	s.must("listen(%q, 'job-fast')", stays)

	if err := c.Nodes[0].Terminate(); err != nil {
		t.Fatal(err)
	}
	waitNamedSubscription(t, c.Nodes[1], notificationQueue, "all acknowledged", allAcked(total))
	for n := 1; n <= total; n++ {
		s.output.waitFor(t, fmt.Sprint("job got ", n), 1)
	}
}

// testDrainDuringCall drains the node of a client that awaits a reply. Its other messages must not wait for that reply.
func testDrainDuringCall(t *testing.T, env driverEnv) {
	c := startOpenStackCluster(t, cluster.Options{Env: map[string]string{"POSTHOUSE_AMQP_DRAIN": "1h"}})
	drained, stays := c.Nodes[0], c.Nodes[1]
	client := routeTo(t, c, drained)
	s := env.start(t)
	s.must("serve(%q, 'one')", transportURL(stays.AMQP))
	call := s.begin("call(%q, 'block', 'call')", client.url)
	s.waitLine("ran call")

	client.allowOthers()
	if _, err := stays.Command("cluster", "drain", drained.Name, "--no-wait", "--yes"); err != nil {
		t.Fatal(err)
	}
	// A direct call stays unsettled, so the client may move without waiting for another message. That clears its flag.
	cluster.Eventually(t, timeout, func() bool {
		isAboutToMove := s.eval("transport(%q)._driver._client().connection.node_is_draining", client.url) == "True"
		hasMoved := s.hasLogged("the node is draining")
		return isAboutToMove || hasMoved
	}, func() string { return "the client has not noticed the drain" })
	casts := s.begin("repeat('enough', lambda n: cast(%q, n) or time.sleep(0.1))", client.url)
	s.waitLog("the node is draining")
	s.waitProgress(10, "ran ")
	s.must("release('enough') or release('call')")
	s.want(call(), "call")
	for n := range s.count(casts()) {
		s.output.waitFor(t, fmt.Sprint("ran ", n+1), 1)
	}
}

// testMigration checks that the mode compatible exchanges messages with the default mode, in both directions.
func testMigration(t *testing.T, env driverEnv) {
	stored := transportURL(startOpenStackCluster(t, cluster.Options{Nodes: 1}).Nodes[0].AMQP)
	compatible, s := stored+"?mode=compatible", env.start(t)
	s.must("serve(%q, 'stored') or serve(%q, 'compatible')", stored, compatible)
	s.must("listen(%q, 'default') or listen(%[1]q, 'audit', pool='audit')", compatible)
	for i, url := range []string{stored, compatible} {
		for _, server := range []string{"stored", "compatible"} {
			s.want(s.eval("call(%q, 'who', server=%q)", url, server), server)
		}
		s.must("cast(%q, %d, fanout=True) or notify(%[1]q, %[2]d, %[2]d)", url, i)
		s.output.waitFor(t, fmt.Sprint("ran ", i), 2)
		s.output.waitFor(t, fmt.Sprint("default got ", i), 1)
		s.output.waitFor(t, fmt.Sprint("audit got ", i), 1)
	}
}
