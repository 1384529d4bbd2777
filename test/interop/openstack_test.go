//go:build external

package interop

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// notificationQueue is the address to which testdata/openstack.py sends notifications.
const notificationQueue = "openstack.org/om/notify/queue/_/notifications.info"

// poolName returns the name of a listener pool's subscription to notificationQueue.
func poolName(pool string) string { return pool + "@nova/notifications.info" }

// TestOpenStackDriver installs deploy/openstack with pip, and runs oslo.messaging with its posthouse:// driver.
func TestOpenStackDriver(t *testing.T) {
	if err := checkOslo(); err != nil {
		t.Skip(err)
	}
	site := installDriver(t, hostPython)
	run := func(name, executor, mode string, test func(*testing.T, driverEnv)) {
		t.Run(name+" "+executor+" "+mode, func(t *testing.T) {
			t.Parallel()
			test(t, driverEnv{hostPython, site, executor, mode})
		})
	}
	for _, executor := range []string{"threading", "eventlet"} {
		run("notifications and a leader kill", executor, "stored", testNotificationFailover)
		run("RPC and a leader kill", executor, "direct", testRPCFailover)
		run("RPC", executor, "direct", testRPC)
		run("unconfirmed requests", executor, "stored", testUnconfirmedRequests)
		run("busy server", executor, "stored", testBusyServer)
		run("logins", executor, "stored", testDriverLogins)
		run("partition and silent node", executor, "stored", testDriverPartition)
		run("servers follow the quorum", executor, "stored", testServersFollowTheQuorum)
		run("planned restart", executor, "stored", testPlannedRestart)
		run("drain during a backlog", executor, "stored", testDrainDuringBacklog)
		run("drain during a call", executor, "stored", testDrainDuringCall)
		run("drain during a call", executor, "direct", testDrainDuringCall)
		run("rolling restart", executor, "stored", testDriverRollingRestart)
		run("rolling restart", executor, "direct", testDriverRollingRestart)
	}
	run("scenarios", "threading", "stored", testScenarios)
	run("native threads", "eventlet", "stored", testNativeThreads)
	run("listeners", "threading", "stored", testListeners)
	run("abandoned servers", "threading", "stored", testAbandonedServers)
	run("large message to a hung server", "threading", "direct", testLargeMessageToHungServer)
	run("tokens", "threading", "stored", testDriverTokens)
	run("options", "threading", "stored", testDriverOptions)
	run("edge", "threading", "stored", testDriverAtEdge)
	run("edge", "threading", "direct", testDriverAtEdge)
	run("no policy", "threading", "stored", testDriverWithoutPolicy)
	run("former driver", "threading", "compatible", testFormerDriver)
	run("migration", "threading", "stored", testMigration)
}

// TestOpenStackDriverPassesItsUnitTests runs the driver's unit tests, which need no cluster.
func TestOpenStackDriverPassesItsUnitTests(t *testing.T) {
	if err := checkOslo(); err != nil {
		t.Skip(err)
	}
	cmd := exec.Command(python, "-B", "testdata/openstack_units.py")
	cmd.Env = driverEnv{site: filepath.Join(testenv.Root(), "deploy/openstack")}.variables(t)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}

// testNotificationFailover kills the shard's leader while the notifier and the listeners are connected to it, and while
// the notifier waits for the outcome of a notification that is already stored.
func testNotificationFailover(t *testing.T, env driverEnv) {
	const before, total = 30, 90
	c := startOpenStackCluster(t, cluster.Options{})
	s := env.start(t)
	s.must("notify(%q, 1, 1)", transportURL(c.Nodes[0].AMQP))
	c.WaitBalanced(timeout)
	queue, err := namedSubscription(c.Nodes[0], notificationQueue)
	if err != nil {
		t.Fatal(err)
	}
	leader := c.Leader(queue.Shard, timeout)
	survivor := c.Others(leader)[0]

	listeners, notifier := routeTo(t, c, leader), routeTo(t, c, leader)
	s.must("listen(%q, 'audit-1', pool='audit', requeue=3)", listeners.url)
	s.must("listen(%q, 'audit-2', pool='audit', requeue=3)", transportURL(survivor.AMQP))
	s.must("listen(%q, 'billing', pool='billing', batch=10, batch_timeout=1)", listeners.url)
	s.must("notify(%q, 2, %d)", notifier.url, before)
	notifier.first.Silence(false, true)
	sent := s.begin("notify(%q, %d, %d)", notifier.url, before+1, total)
	waitNamedSubscription(t, survivor, notificationQueue, "stored without an outcome",
		func(s admin.Subscription) bool { return s.Enqueued == before+1 })
	leader.Kill()
	notifier.failOver()
	listeners.failOver()
	s.want(sent(), "None")

	// The queue has had no listener so far, so nothing of it is redelivered.
	s.must("listen(%q, 'default-1', requeue=3)", listeners.url)
	s.must("listen(%q, 'default-2', requeue=3)", listeners.url)
	waitNamedSubscription(t, survivor, notificationQueue, "each stored and acknowledged once", allAcked(total))
	for _, pool := range []string{"audit", "billing"} {
		waitNamedSubscription(t, survivor, poolName(pool), pool, allAcked(total-1))
	}
	s.output.waitFor(t, "default requeued", total/3)
	for n := 2; n <= total; n++ {
		s.output.waitFor(t, fmt.Sprint("default got ", n), 1)
		s.waitLine(fmt.Sprint("audit got ", n))
		s.waitLine(fmt.Sprint("billing got ", n))
	}
}

// testNativeThreads uses one transport from several native threads of a process that eventlet has patched, as uWSGI does.
func testNativeThreads(t *testing.T, env driverEnv) {
	url := transportURL(startOpenStackCluster(t, cluster.Options{Nodes: 1}).Nodes[0].AMQP)
	s := env.start(t)
	s.must("serve(%q, 'one') or listen(%[1]q, 'default')", url)
	send := fmt.Sprintf("(lambda n: cast(%q, n) or notify(%[1]q, n, n) or call(%[1]q, 'echo', n))", url)

	// The thread that sends first has ended when the others send.
	s.want(s.eval("in_native_threads(1, %s)", send), "[1]")
	s.want(s.eval("%s(9)", send), "9")
	s.want(s.eval("in_native_threads(4, %s)", send), "[1, 2, 3, 4]")
	s.output.waitFor(t, "ran 4", 1)
	s.output.waitFor(t, "default got 4", 1)
	s.want(s.eval("type(in_native_threads(1, lambda _: call(%q, 'who', server='absent', timeout=0.1))[0]).__name__", url), "MessagingTimeout")

	s.want(s.eval("forked(lambda: in_native_threads(2, %s))", send), "0")
	s.waitLine("child [1, 2]")

	// A caller does not block a server in its own native thread.
	s.want(s.eval("in_native_threads(1, lambda _: (serve(%q, 'two'), call(%[1]q, 'who', server='two'), stop('two'))[1])", url), "['two']")
	s.want(s.eval("in_native_threads(1, lambda _: transport(%q).cleanup())", url), "[None]")
}

// testListeners checks batches, a pool's limits, malformed messages, and listeners that die or stop.
func testListeners(t *testing.T, env driverEnv) {
	n := startOpenStackCluster(t, cluster.Options{Nodes: 1}).Nodes[0]
	url := transportURL(n.AMQP)
	s, victim := env.start(t), env.start(t)

	s.must("listen(%q, 'small', pool='small')", url+"?pool_limits=max-messages:4,max-age:1h")
	s.must("stop('small')")
	s.must("listen(%q, 'batch', pool='batch', batch=4)", url+"?notification_prefetch=1")
	s.must("notify(%q, 1, 10)", url)
	s.output.waitFor(t, "batch batch of 4", 2)
	waitNamedSubscription(t, n, poolName("batch"), "an incomplete batch", func(s admin.Subscription) bool {
		return s.Acknowledged == 8 && s.InFlight == 2
	})
	s.must("stop('batch')")
	s.output.waitFor(t, "batch batch of 2", 1)
	waitNamedSubscription(t, n, poolName("batch"), "acknowledged after stop", allAcked(10))

	waitNamedSubscription(t, n, poolName("small"), "at the pool's own limit", func(s admin.Subscription) bool {
		return s.Messages == 4 && s.Dropped == 6 && s.Limits.MaxAge() == time.Hour
	})
	s.must("listen(%q, 'small', pool='small')", url)
	s.waitLog("Posthouse dropped 6 notifications", "max-messages")
	s.output.waitFor(t, "small got 10", 1)
	s.want(s.eval("listen(%q, 'typo', pool='typo')", url+"?pool_limits=max-mesages:4"), "MessageDeliveryFailure", "max-mesages")

	victim.must("listen(%q, 'victim', gate='never')", url)
	victim.output.waitFor(t, "victim holds 10", 1)
	victim.cmd.Process.Kill()
	s.must("listen(%q, 'slow', gate='slow')", url+"?notification_prefetch=3")
	waitNamedSubscription(t, n, notificationQueue, "prefetched", func(s admin.Subscription) bool {
		return s.Consumers == 1 && s.InFlight == 3 && s.Acknowledged == 0
	})
	stopped := s.begin("stop('slow')")
	s.waitLine("slow stopped")
	s.must("release('slow')")
	s.want(stopped(), "None")
	waitNamedSubscription(t, n, notificationQueue, "handled after stop", func(s admin.Subscription) bool {
		return s.Acknowledged == 3 && s.Messages == 7 && s.InFlight == 0
	})

	if _, err := n.Command("pub", notificationQueue, "not JSON"); err != nil {
		t.Fatal(err)
	}
	s.must("notify(%q, 11, 11, size=3 << 20)", url)
	s.must("listen(%q, 'rest')", url)
	waitNamedSubscription(t, n, notificationQueue, "only the malformed message is dropped", func(s admin.Subscription) bool {
		return s.Acknowledged == 11 && s.Causes["rejected"] == 1 && s.Messages == 0
	})
	s.waitLog("Rejecting a message from " + notificationQueue)
	for i := 1; i <= 11; i++ {
		s.waitLine(fmt.Sprint("slow got ", i), fmt.Sprint("rest got ", i))
	}

	// A listener attaches again if an operator removes its pool.
	if _, err := n.Command("subscription", "rm", poolName("small"), "--now", "--yes"); err != nil {
		t.Fatal(err)
	}
	waitNamedSubscription(t, n, poolName("small"), "created again", func(s admin.Subscription) bool {
		return s.Consumers == 1 && s.Enqueued == 0
	})
}

// testRPC checks direct calls, casts and fanouts without faults.
func testRPC(t *testing.T, env driverEnv) {
	n := startOpenStackCluster(t, cluster.Options{Nodes: 1}).Nodes[0]
	url := transportURL(n.AMQP)
	s := env.start(t)

	s.want(s.eval("call(%q, 'record', 'late call', timeout=0.3)", url), "MessagingTimeout", "not delivered")
	s.want(s.eval("call(%q, 'who', timeout=0.3, transport_options=oslo_messaging.TransportOptions(True))", url), "MessageUndeliverable")
	s.want(s.eval("cast(%q, 'late cast')", url+"?cast_timeout=1"), "MessagingTimeout", "not delivered")
	early := s.begin("call(%q, 'who', server='two')", url)
	s.must("serve(%q, 'one')", url)
	s.must("serve(%q, 'two')", url)
	s.must("serve(%q, 'cell')", url+"cell1")
	s.want(early(), "two")
	monitored := s.begin("call(%q, 'sleep', 7, timeout=3600, call_monitor_timeout=6)", url+"cell1")

	s.want(s.eval("sorted({call(%q, 'who') for _ in range(20)})", url), "['one', 'two']")
	s.want(s.eval("call(%q, 'who')", url+"cell1"), "cell")
	s.want(s.eval("call(%q, 'echo', 'é' * 500000) == 'é' * 500000", url), "True")
	s.want(s.eval("call(%q, 'fail')", url), "KeyError", "no such instance")
	s.want(s.eval("call(%q, 'missing_ignore_errors')", url), "RemoteError", "NoSuchMethod")
	s.must("cast(%q, 'fanout', fanout=True)", url)
	s.output.waitFor(t, "ran fanout", 2)

	// The child uses and closes the transport that the parent has used, and the parent goes on using it.
	s.want(s.eval("forked(lambda: call(%q, 'who', server='one'))", url), "0")
	s.waitLine("child one")

	// A server that stops under load loses no cast, and answers the call that it is running.
	running := s.begin("call(%q, 'block', 'running', server='one')", url)
	s.waitLine("ran running")
	casts := s.begin("repeat('enough', lambda n: cast(%q, n))", url)
	s.waitLine("ran 50")
	stopped := s.begin("stop('one')")
	s.waitLine("one stopped")
	s.want(s.eval("{call(%q, 'who') for _ in range(5)}", url), "{'two'}")
	s.must("release('enough') or release('running')")
	s.want(running(), "running")
	s.want(stopped(), "None")
	for i := range s.count(casts()) {
		s.output.waitFor(t, fmt.Sprint("ran ", i+1), 1)
	}

	s.want(s.eval("call(%q, 'block', 'never', timeout=1)", url), "MessagingTimeout")
	s.want(monitored(), "7")

	// Closing a transport ends its calls, however long their timeouts are.
	pending := s.begin("call(%q, 'block', 'pending', timeout=3600)", url)
	s.waitLine("ran pending")
	s.must("transport(%q).cleanup()", url)
	s.want(pending(), "MessageDeliveryFailure", "closed")
	for line, want := range map[string]int{"ran late call": 0, "ran late cast": 0, "ran fanout": 2} {
		s.output.waitFor(t, line, want)
	}
}

// testLargeMessageToHungServer checks that a message which cannot be written delays no other, and fails alone.
func testLargeMessageToHungServer(t *testing.T, env driverEnv) {
	n := startOpenStackCluster(t, cluster.Options{Nodes: 1}).Nodes[0]
	url, hung := transportURL(n.AMQP), cluster.NewProxy(t, n.AMQP)
	s := env.start(t)
	s.must("serve(%q, 'healthy/1')", url)
	s.must("serve(%q, 'hung')", transportURL(hung.Address()))
	connection := fmt.Sprintf("transport(%q)._driver._client().connection._wire.connection.container", url) // new for each one
	s.want(s.eval("call(%q, 'who', server='hung')", url), "hung")
	before := s.eval("%s", connection)
	hung.Silence(true, true)

	large := s.begin("call(%q, 'echo', 'x' * (12 << 20), server='hung', timeout=5)", url)
	cluster.Eventually(t, timeout, func() bool {
		links, _ := n.API().Links(t.Context(), admin.ListLinksRequest{})
		return slices.ContainsFunc(links.Links, func(l admin.Link) bool { return strings.HasSuffix(l.Address, "/hung") && l.Session != 0 })
	}, func() string { return "the large message has no session of its own" })
	s.want(s.eval("call(%q, 'who', server='healthy/1')", url), "healthy/1")
	s.want(large(), "MessagingTimeout")
	hung.Heal()
	s.want(s.eval("call(%q, 'who', server='hung')", url), "hung")
	s.want(s.eval("%s", connection), before)
}

// testRPCFailover checks that a direct call survives the death of the node of both its caller and its server, and that no
// failure makes a request run twice.
func testRPCFailover(t *testing.T, env driverEnv) {
	c := startOpenStackCluster(t, cluster.Options{})
	leader := c.Leader(0, timeout)
	servers, caller, caster := routeTo(t, c, leader), routeTo(t, c, leader), routeTo(t, c, leader)
	s, victim := env.start(t), env.start(t)
	s.must("serve(%q, 'one')", servers.url)
	s.must("serve(%q, 'two')", servers.url)
	call := s.begin("call(%q, 'block', 'call')", caller.url)
	s.waitLine("ran call")
	s.must("cast(%q, 'first')", caster.url)
	caster.first.Silence(false, true)
	cast := s.begin("cast(%q, 'cast')", caster.url)
	s.waitLine("ran cast")

	// The reply is ready before the caller is connected again.
	leader.Kill()
	servers.failOver()
	caster.failOver()
	s.must("release('call')")
	s.want(s.eval("call(%q, 'who', server='two')", caster.url), "two")
	caller.failOver()
	s.want(call(), "call")
	s.want(cast(), "OutcomeUnknown", "may or may not have arrived")

	// Another server does not take over the call of one that dies. The missing heartbeats end the call.
	url := transportURL(c.Others(leader)[0].AMQP) + "cell1"
	victim.must("serve(%q, 'victim')", url)
	call = s.begin("call(%q, 'block', 'orphan', timeout=3600, call_monitor_timeout=4)", url)
	victim.waitLine("ran orphan")
	s.must("serve(%q, 'spare')", url)
	victim.cmd.Process.Kill()
	s.want(call(), "MessagingTimeout", "reply")
	for line, want := range map[string]int{"ran call": 1, "ran cast": 1, "ran orphan": 0} {
		s.output.waitFor(t, line, want)
	}
}

// testDriverPartition checks that a notifier and a new listener leave a node that has no quorum, and one that is silent.
func testDriverPartition(t *testing.T, env driverEnv) {
	testenv.SoakOnly(t)
	c := startOpenStackCluster(t, cluster.Options{Proxies: true})
	s := env.start(t)
	notifier, listener := routeTo(t, c, c.Nodes[0]), routeTo(t, c, c.Nodes[0])
	s.must("notify(%q, 1, 1)", notifier.url)
	c.Partition(0)
	listening := s.begin("listen(%q, 'default')", listener.url)
	notifier.allowOthers()
	s.must("notify(%q, 2, 2)", notifier.url)
	s.waitLog("the node cannot reach a quorum, and another one can")
	listener.failOver()
	s.want(listening(), "None")
	waitNamedSubscription(t, c.Nodes[1], notificationQueue, "after the partition", allAcked(2))

	c.Rejoin(0)
	c.WaitReady(timeout)
	notifier = routeTo(t, c, c.Nodes[0])
	s.must("notify(%q, 3, 3)", notifier.url+"?idle_timeout=4&connect_timeout=2")
	c.Nodes[0].Pause()
	defer c.Nodes[0].Continue()
	notifier.allowOthers()
	s.must("notify(%q, 4, 4)", notifier.url+"?idle_timeout=4&connect_timeout=2")
	waitNamedSubscription(t, c.Nodes[1], notificationQueue, "after the pause", allAcked(4))
}

// testDriverRollingRestart stops and then kills each node in turn, under load. Every notification must be stored once,
// every cast that returns must run, and no cast may run twice.
func testDriverRollingRestart(t *testing.T, env driverEnv) {
	testenv.SoakOnly(t)
	c := startOpenStackCluster(t, cluster.Options{})
	url := transportURL(c.Nodes[0].AMQP, c.Nodes[1].AMQP, c.Nodes[2].AMQP)
	s := env.start(t)
	s.must("serve(%q, 'one') or serve(%[1]q, 'two') or listen(%[1]q, 'default') or listen(%[1]q, 'audit', pool='audit')", url)
	casts := s.begin("repeat('enough', lambda n: cast_and_report(%q, n))", url)
	notifications := s.begin("repeat('enough', lambda n: notify(%q, n, n))", url)
	for i := range 2 * len(c.Nodes) {
		s.waitProgress(100, "returned ", "default got ")
		n := c.Nodes[i%len(c.Nodes)]
		if i >= len(c.Nodes) {
			n.Kill()
		} else if err := n.Terminate(); err != nil {
			t.Fatal(err)
		}
		n.Restart()
		c.WaitReady(timeout)
	}
	s.must("release('enough')")
	s.count(casts())
	total := s.count(notifications())
	waitNamedSubscription(t, c.Nodes[0], notificationQueue, "the queue", allAcked(uint64(total)))
	waitNamedSubscription(t, c.Nodes[0], poolName("audit"), "the pool", allAcked(uint64(total)))
	for n := 1; n <= total; n++ {
		s.waitLine(fmt.Sprint("default got ", n))
		s.waitLine(fmt.Sprint("audit got ", n))
	}
	for _, n := range append(s.lines("returned "), s.lines("ran ")...) {
		s.output.waitFor(t, "ran "+n, 1)
	}
	t.Logf("%d notifications, %d casts, and %d casts with an unknown outcome", total, len(s.lines("returned ")), len(s.lines("unknown ")))
}

// testDriverLogins checks TLS and logins, and that each mistake gives an error instead of endless retries.
func testDriverLogins(t *testing.T, env driverEnv) {
	ca, otherCA := t.TempDir(), t.TempDir()
	for _, dir := range []string{ca, otherCA} {
		if _, err := certs.InitCA(dir, "test", time.Hour); err != nil {
			t.Fatal(err)
		}
	}
	cert, err := certs.Issue(ca, certs.Request{User: "nova", Validity: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	n := startOpenStackCluster(t, cluster.Options{Nodes: 1, CA: ca, AMQPS: true}).Nodes[0]
	const pattern = "openstack.org/om/*/*/cell1/#"
	if _, err := n.Command("role", "add", "nova", "--send", pattern, "--receive", pattern, "--create", pattern); err != nil {
		t.Fatal(err)
	}
	add := n.Cmd("user", "add", "nova", "--role", "nova", "--password-stdin")
	add.Stdin = strings.NewReader("open sesame")
	if out, err := add.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	const login = "nova:open%20sesame@"
	trust := "cell1?ssl_ca_file=" + filepath.Join(ca, "ca.crt")
	byPassword := transportURL(login+n.AMQPS) + trust
	byCert := transportURL(n.AMQPS) + trust + "&ssl_cert_file=" + cert.Cert + "&ssl_key_file=" + cert.Key

	s := env.start(t)
	s.must("serve(%q, 'one')", byCert)
	s.want(s.eval("call(%q, 'echo', 'x' * 500000) == 'x' * 500000", byPassword), "True")
	s.must("cast(%q, 'fanout', fanout=True)", byPassword)
	s.output.waitFor(t, "ran fanout", 1)

	// The role also permits the claim to a redelivered request.
	proxy := cluster.NewProxy(t, n.AMQPS)
	s.must("serve(%q, 'two')", transportURL(login+proxy.Address())+trust)
	// serve can return before the server's credit has passed the proxy. An answered call shows that it has.
	s.want(s.eval("call(%q, 'who', server='two')", byPassword), "two")
	proxy.Silence(true, false)
	s.must("cast(%q, 'claimed', server='two')", byPassword)
	s.waitTrue("unconfirmed('two') == 1")
	proxy.Disconnect()
	proxy.Heal()
	s.output.waitFor(t, "ran claimed", 1)

	s.must("listen(%q, 'audit', pool='audit')", byPassword)
	s.must("notify(%q, 1, 1)", byCert)
	s.output.waitFor(t, "audit got 1", 1)

	for url, want := range map[string]string{
		transportURL("nova:wrong@"+n.AMQPS) + trust:                                      "check the user and password",
		transportURL(login+n.AMQPS) + "?ssl_ca_file=" + filepath.Join(otherCA, "ca.crt"): "certificate verify failed",
		transportURL(login+n.AMQPS) + "other-" + trust:                                   "amqp:unauthorized-access",
		transportURL(login + n.AMQP):                                                     "set ssl=true",
	} {
		s.want(s.eval("call(%q, 'who')", url), "MessageDeliveryFailure", want)
		s.want(s.eval("listen(%q, 'refused')", url), "MessageDeliveryFailure", want)
		s.must("notify(%q, 2, 2)", url)
		s.waitLog("Could not send notification", want)
	}

	down := transportURL(testenv.FreeAddress(t), testenv.FreeAddress(t))
	s.want(s.eval("cast(%q, 'down', retry=1)", down), "MessageDeliveryFailure", "cannot")
	s.must("notify(%q, 2, 2, retry=0)", down)
	s.waitLog("Could not send notification", "Errno 111")
}

// testDriverAtEdge runs one service at an edge router and one at a member. Both log in without TLS.
func testDriverAtEdge(t *testing.T, env driverEnv) {
	c, s := shared.For(t), env.start(t)
	const login = "alice:open%20sesame@"
	path := unique("cell") + "?plain_without_tls=true"
	edge, member := transportURL(login+c.Named("edge").AMQP)+path, transportURL(login+c.Nodes[0].AMQP)+path
	s.must("serve(%q, 'edge') or serve(%q, 'member')", edge, member)
	s.want(s.eval("call(%q, 'who', server='member')", edge), "member")
	s.want(s.eval("call(%q, 'who', server='edge')", member), "edge")
	s.must("listen(%q, 'audit', pool='audit')", edge)
	s.must("notify(%q, 1, 1) or notify(%q, 2, 2)", edge, member)
	s.must("listen(%q, 'default')", edge)
	for _, line := range []string{"audit got 1", "audit got 2", "default got 1", "default got 2"} {
		s.waitLine(line)
	}
	s.must("stop('edge') or stop('audit') or stop('default')")
}

// testDriverOptions checks that oslo-config-generator finds the options, and that the guide describes each.
func testDriverOptions(t *testing.T, env driverEnv) {
	cmd := exec.Command(python, "-m", "oslo_config.generator", "--namespace", "posthouse_oslo")
	cmd.Env = env.variables(t)
	sample, err := cmd.CombinedOutput()
	options := regexp.MustCompile(`(?m)^#(\w+) =`).FindAllStringSubmatch(string(sample), -1)
	if err != nil || !strings.Contains(string(sample), "[oslo_messaging_posthouse]") || len(options) == 0 {
		t.Fatalf("%v: %s", err, sample)
	}
	for _, m := range options {
		if !strings.Contains(openStackGuide(t), "`"+m[1]+"`") {
			t.Errorf("the guide does not describe the option %s", m[1])
		}
	}
}

func openStackGuide(t *testing.T) string {
	t.Helper()
	guide, err := os.ReadFile(filepath.Join(testenv.Root(), "deploy/docs/guides/openstack.md"))
	if err != nil {
		t.Fatal(err)
	}
	return string(guide)
}

// testDriverWithoutPolicy checks that notifications are stored without the policy, and that RPC names the remedy.
func testDriverWithoutPolicy(t *testing.T, env driverEnv) {
	url := transportURL(cluster.Start(t, cluster.Options{Nodes: 1}).Nodes[0].AMQP)
	s := env.start(t)
	s.must("listen(%q, 'audit', pool='audit')", url)
	s.must("notify(%q, 1, 1)", url)
	s.output.waitFor(t, "audit got 1", 1)
	s.must("listen(%q, 'default')", url)
	s.output.waitFor(t, "default got 1", 1)
	for _, expression := range []string{"serve(%q, 'one')", "call(%q, 'who')", "cast(%q, 'x')"} {
		s.want(s.eval(expression, url), "MessageDeliveryFailure", "posthouse apply")
	}
}

// testFormerDriver checks that the amqp:// driver and the posthouse:// driver can serve one cloud.
func testFormerDriver(t *testing.T, env driverEnv) {
	n := startOpenStackCluster(t, cluster.Options{Nodes: 1}).Nodes[0]
	s := env.start(t)
	for i, host := range []string{"", "cell1"} {
		urls := []string{"amqp://" + n.AMQP + "/" + host + "?addressing_mode=routable", transportURL(n.AMQP) + host}
		s.must("serve(%q, 'former')", urls[0])
		s.must("serve(%q, 'current')", urls[1])
		s.must("listen(%q, 'listener')", urls[i])
		for j, server := range []string{"current", "former"} {
			s.want(s.eval("call(%q, 'who', server=%q, call_monitor_timeout=60)", urls[j], server), server)
			s.want(s.eval("call(%q, 'fail', server=%q)", urls[j], server), "KeyError", "no such instance")
		}
		s.must("cast(%q, %d, fanout=True)", urls[i], i)
		s.output.waitFor(t, fmt.Sprint("ran ", i), 2)
		s.must("notify(%q, %d, %[2]d)", urls[1-i], i)
		s.output.waitFor(t, fmt.Sprint("listener got ", i), 1)
	}
}

// startOpenStackCluster starts a cluster with the shipped OpenStack policy.
func startOpenStackCluster(t *testing.T, o cluster.Options) *cluster.Cluster {
	t.Helper()
	o.Config = shared.Options.Config
	return cluster.Start(t, o)
}

func transportURL(hosts ...string) string { return "posthouse://" + strings.Join(hosts, ",") + "/" }

// route is a transport URL that names all nodes through proxies, so that a test decides which node the driver uses.
type route struct {
	url    string
	first  *cluster.Proxy
	others []*cluster.Proxy
}

// routeTo returns a route on which only first is reachable.
func routeTo(t *testing.T, c *cluster.Cluster, first *cluster.Node) *route {
	r := &route{first: cluster.NewProxy(t, first.AMQP)}
	hosts := []string{r.first.Address()}
	for _, n := range c.Others(first) {
		p := cluster.NewProxy(t, n.AMQP)
		p.Disconnect()
		r.others, hosts = append(r.others, p), append(hosts, p.Address())
	}
	r.url = transportURL(hosts...)
	return r
}

func (r *route) allowOthers() {
	for _, p := range r.others {
		p.Heal()
	}
}

// failOver makes all nodes reachable except the first.
func (r *route) failOver() {
	r.first.Disconnect()
	r.allowOthers()
}

// installDriver installs the package in a new directory, and returns that directory.
func installDriver(t *testing.T, python interpreter) string {
	t.Helper()
	source, site := t.TempDir(), t.TempDir() // pip writes to the source directory
	if err := os.CopyFS(source, os.DirFS(filepath.Join(testenv.Root(), "deploy/openstack"))); err != nil {
		t.Fatal(err)
	}
	out, err := python("-m", "pip", "install", "--no-index", "--no-deps", "--no-build-isolation", "--no-cache-dir",
		"--target", site, source).CombinedOutput()
	if err != nil {
		t.Fatalf("pip install (Debian: python3-pip, python3-setuptools, python3-wheel): %v\n%s", err, out)
	}
	return site
}

// An interpreter returns the command that runs Python with the given arguments.
type interpreter func(args ...string) *exec.Cmd

func hostPython(args ...string) *exec.Cmd { return exec.Command(python, args...) }

// debian13Python has oslo.messaging 16.1, which belongs to OpenStack 2025.1.
func debian13Python(args ...string) *exec.Cmd {
	command := append(testenv.InDebian13(python), args...)
	return exec.Command(command[0], command[1:]...)
}

// driverEnv says how a test runs the driver.
type driverEnv struct {
	python   interpreter
	site     string // the directory in which the driver is installed
	executor string // of oslo.messaging
	mode     string // the driver's option
}

func (e driverEnv) variables(t *testing.T) []string {
	return append(os.Environ(), "PYTHONPATH="+e.site, "XDG_CACHE_HOME="+t.TempDir()) // stevedore caches entry points
}

// service is a process of testdata/openstack.py, which evaluates Python expressions.
type service struct {
	t      *testing.T
	cmd    *exec.Cmd
	input  io.Writer
	output *lineCounter
	next   int
}

func (e driverEnv) start(t *testing.T) *service {
	t.Helper()
	s := &service{t: t, output: &lineCounter{seen: map[string]int{}}}
	s.cmd = e.python("testdata/openstack.py", e.executor, e.mode)
	s.cmd.Env = e.variables(t)
	var err error
	if s.input, err = s.cmd.StdinPipe(); err != nil {
		t.Fatal(err)
	}
	s.output.start(t, s.cmd)
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(strings.Join(s.lines("log "), "\n"))
		}
	})
	return s
}

// begin starts to evaluate an expression. The returned function waits for its value or exception.
func (s *service) begin(format string, args ...any) (wait func() string) {
	s.next++
	expression, prefix := fmt.Sprintf(format, args...), fmt.Sprintf("result %d ", s.next)
	fmt.Fprintln(s.input, s.next, expression)
	return func() string {
		s.t.Helper()
		cluster.Eventually(s.t, timeout, func() bool { return len(s.lines(prefix)) > 0 }, func() string { return "no result: " + expression })
		return s.lines(prefix)[0]
	}
}

func (s *service) eval(format string, args ...any) string {
	s.t.Helper()
	return s.begin(format, args...)()
}

// must evaluates an expression that has no value.
func (s *service) must(format string, args ...any) {
	s.t.Helper()
	s.want(s.eval(format, args...), "None")
}

// want fails the test unless a result is the given value, or is an exception of that name whose text has all parts.
func (s *service) want(result, value string, parts ...string) {
	s.t.Helper()
	if (result != value && !strings.HasPrefix(result, value+":")) || !containsAll(result, parts) {
		s.t.Fatalf("result = %.2000s, want %s %q", result, value, parts)
	}
}

// count returns a result as a number, and fails the test if it is something else.
func (s *service) count(result string) int {
	s.t.Helper()
	n, err := strconv.Atoi(result)
	if err != nil {
		s.t.Fatalf("result = %.2000s, want a number", result)
	}
	return n
}

// waitLine waits until one of the lines has been printed at least once.
func (s *service) waitLine(lines ...string) {
	s.t.Helper()
	cluster.Eventually(s.t, timeout, func() bool { return slices.ContainsFunc(lines, func(l string) bool { return s.output.count(l) > 0 }) },
		func() string { return fmt.Sprintf("%q was not printed", lines) })
}

// waitTrue waits until an expression is true.
func (s *service) waitTrue(expression string) {
	s.t.Helper()
	cluster.Eventually(s.t, timeout, func() bool { return s.eval("%s", expression) == "True" }, func() string { return "not " + expression })
}

// waitProgress waits for n new lines with each of the prefixes.
func (s *service) waitProgress(n int, prefixes ...string) {
	s.t.Helper()
	for _, prefix := range prefixes {
		want := len(s.lines(prefix)) + n
		cluster.Eventually(s.t, timeout, func() bool { return len(s.lines(prefix)) >= want }, func() string { return "no more: " + prefix })
	}
}

// waitLog waits for a log record that has all parts.
func (s *service) waitLog(parts ...string) {
	s.t.Helper()
	cluster.Eventually(s.t, timeout, func() bool { return s.hasLogged(parts...) },
		func() string { return fmt.Sprintf("%q was not logged", parts) })
}

// hasLogged reports whether a log record has all parts.
func (s *service) hasLogged(parts ...string) bool {
	return slices.ContainsFunc(s.lines("log "), func(l string) bool { return containsAll(l, parts) })
}

// lines returns the rest of each output line that starts with prefix.
func (s *service) lines(prefix string) (found []string) {
	s.output.mu.Lock()
	defer s.output.mu.Unlock()
	for line := range s.output.seen {
		if rest, ok := strings.CutPrefix(line, prefix); ok {
			found = append(found, rest)
		}
	}
	return found
}

func containsAll(text string, parts []string) bool {
	return !slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(text, part) })
}
