//go:build external

package interop

import (
	"encoding/json"
	"fmt"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// scenarios are what OpenStack relies on. They use only oslo.messaging, so they run against Posthouse and RabbitMQ alike.
// Each has the virtual host of its name, and a second one.
var scenarios = map[string]func(*testing.T, driverEnv, cloud){
	"calls":         scenarioCalls,
	"stopped":       scenarioStoppedServer,
	"stalled":       scenarioStalledServer,
	"killed":        scenarioKilledServer,
	"disconnected":  scenarioDisconnected,
	"notifications": scenarioNotifications,
	"values":        scenarioValues,
	"hosts":         scenarioVirtualHosts,
}

// cloud is the broker and the virtual host of one scenario.
type cloud struct {
	prefix      string // the scheme and the login
	address     string
	virtualHost string
}

func (c cloud) url() string { return c.prefix + c.address + "/" + c.virtualHost }

func (c cloud) through(p *cluster.Proxy) cloud {
	c.address = p.Address()
	return c
}

func (c cloud) secondHost() cloud {
	c.virtualHost += "-2"
	return c
}

func runScenarios(t *testing.T, env driverEnv, prefix, address string) {
	for name, scenario := range scenarios {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			scenario(t, env, cloud{prefix, address, name})
		})
	}
}

// testScenarios runs the scenarios against Posthouse.
func testScenarios(t *testing.T, env driverEnv) {
	c := startOpenStackCluster(t, cluster.Options{Nodes: testenv.Size(1, 3)})
	runScenarios(t, env, "posthouse://", c.Nodes[0].AMQP)
}

// TestOpenStackBehavesTheSameOnRabbitMQAndPosthouse shows that the scenarios describe RabbitMQ, and that Posthouse behaves the same.
// It runs them with oslo.messaging 14.0 from this machine, and with 16.1 from Debian 13.
func TestOpenStackBehavesTheSameOnRabbitMQAndPosthouse(t *testing.T) {
	testenv.SoakOnly(t)
	if err := checkOslo(); err != nil {
		t.Skip(err)
	}
	for release, python := range map[string]interpreter{"Zed": hostPython, "2025.1": debian13Python} {
		t.Run(release, func(t *testing.T) {
			env := driverEnv{python, installDriver(t, python), "threading", "stored"}
			t.Run("Posthouse", func(t *testing.T) { testScenarios(t, env) })
			t.Run("RabbitMQ", func(t *testing.T) { testScenariosOnRabbitMQ(t, env) })
		})
	}
}

func testScenariosOnRabbitMQ(t *testing.T, env driverEnv) {
	type object = map[string]string
	definitions := map[string][]object{"users": {{"name": "nova", "password": "secret", "tags": ""}}}
	for name := range scenarios {
		c := cloud{virtualHost: name}
		for _, host := range []string{c.virtualHost, c.secondHost().virtualHost} {
			definitions["vhosts"] = append(definitions["vhosts"], object{"name": host})
			definitions["permissions"] = append(definitions["permissions"],
				object{"user": "nova", "vhost": host, "configure": ".*", "write": ".*", "read": ".*"})
		}
	}
	text, _ := json.Marshal(definitions)
	rabbit := cluster.StartRabbitMQ(t, cluster.RabbitMQ{Definitions: string(text)})
	runScenarios(t, env, "rabbit://nova:secret@", rabbit.Address)
}

func scenarioCalls(t *testing.T, env driverEnv, c cloud) {
	url, s := c.url(), env.start(t)
	s.must("serve(%q, 'one') or serve(%[1]q, 'two')", url)
	s.want(s.eval("sorted({call(%q, 'who') for _ in range(20)})", url), "['one', 'two']")
	s.want(s.eval("call(%q, 'who', server='two')", url), "two")
	s.want(s.eval("call(%q, 'who', topic='compute.one')", url), "one")
	s.want(s.eval("call(%q, 'echo', 'é' * 500000) == 'é' * 500000", url), "True")
	s.want(s.eval("call(%q, 'fail')", url), "KeyError", "no such instance")
	s.want(s.eval("call(%q, 'missing_ignore_errors')", url), "RemoteError", "NoSuchMethod")
	s.want(s.eval("call(%q, 'who', exchange='cinder', timeout=0.3)", url), "MessagingTimeout")

	s.must("cast(%q, 'fanout', fanout=True, exchange='cinder')", url) // a fanout ignores the exchange
	s.output.waitFor(t, "ran fanout", 2)

	s.must("serve(%q, 'fd00::1')", url)
	s.want(s.eval("call(%q, 'who', server='fd00::1')", url), "fd00::1")
}

// A context can be an object, and contexts and payloads can hold values that JSON lacks.
func scenarioValues(t *testing.T, env driverEnv, c cloud) {
	url, s := c.url(), env.start(t)
	s.must("serve(%q, 'one')", url)
	s.want(s.eval("client(%q).call(RequestContext(project_id='demo'), 'context', value='project_id')", url), "demo")
	s.want(s.eval("client(%q).call({uuid.UUID(int=1): {7}}, 'context', value=str(uuid.UUID(int=1)))", url), "[7]")
	s.want(s.eval(`ascii(call(%q, 'echo', [b'x', 2**70, float('nan'), '\0\ud800', {1: ()}]))`, url),
		`['x', 1180591620717411303424, nan, '\x00\ud800', {'1': []}]`)

	const notify = "notify_and_receive(%q, %q, RequestContext(project_id='demo'), [%s])"
	s.want(s.eval(notify, url, "messagingv2", "datetime.datetime(2020, 1, 2), {3}"), "('demo', '2020-01-02T00:00:00.000000', '[3]')")
	s.want(s.eval(notify, url, "messaging", "decimal.Decimal('1.50'), Custom(), datetime.time(3, 4)"),
		"('demo', '1.50', 'custom', '03:04:00')")
}

// A stopped server later runs its casts and its pending call, in order. It gets neither an expired call nor a fanout.
func scenarioStoppedServer(t *testing.T, env driverEnv, c cloud) {
	url, s := c.url(), env.start(t)
	s.must("serve(%q, 'one') or stop('one')", url)
	s.must("cast(%q, 1, server='one')", url)
	s.want(s.eval("call(%q, 'record', 'expired', server='one', timeout=0.3)", url), "MessagingTimeout")
	s.must("cast(%q, 2, server='one')", url)
	s.must("cast(%q, 'missed', fanout=True)", url)
	pending := s.begin("call(%q, 'record', 3, server='one')", url)
	time.Sleep(time.Second) // the broker starts a call's time to live a little later than the caller its timeout

	s.must("serve(%q, 'one', workers=1)", url)
	s.want(pending(), "None")
	s.want(s.eval("recorded"), "[1, 2, 3]")

	s.must("stop('one') or cast(%q, 'to any server')", url)
	s.must("serve(%q, 'two')", url)
	s.output.waitFor(t, "ran to any server", 1)
	s.output.waitFor(t, "ran missed", 0)
}

func scenarioStalledServer(t *testing.T, env driverEnv, c cloud) {
	url, api, server := c.url(), env.start(t), env.start(t)
	server.must("serve(%q, 'one')", url)
	server.cmd.Process.Signal(syscall.SIGSTOP)
	api.must("cast(%q, 'cast', server='one')", url)
	api.must("cast(%q, 'fanout', fanout=True)", url)
	server.cmd.Process.Signal(syscall.SIGCONT)
	server.output.waitFor(t, "ran cast", 1)
	server.output.waitFor(t, "ran fanout", 1)
}

// A request that has started is not repeated, even if its server dies.
func scenarioKilledServer(t *testing.T, env driverEnv, c cloud) {
	url, s, victim := c.url(), env.start(t), env.start(t)
	victim.must("serve(%q, 'one')", url)
	s.must("client(%q).cast({}, 'block', value='job')", url)
	victim.waitLine("ran job")
	victim.cmd.Process.Kill()
	s.must("serve(%q, 'one', workers=1)", url)
	s.must("call(%q, 'record', 'next')", url)
	s.want(s.eval("recorded"), "['next']")
	s.output.waitFor(t, "ran job", 0)
}

// A server that has lost its connection gets what was sent meanwhile, and answers the call that it was running.
func scenarioDisconnected(t *testing.T, env driverEnv, c cloud) {
	url, s, proxy := c.url(), env.start(t), cluster.NewProxy(t, c.address)
	s.must("serve(%q, 'one')", c.through(proxy).url())
	running := s.begin("call(%q, 'block', 'running')", url)
	s.waitLine("ran running")
	proxy.Disconnect()
	s.must("cast(%q, 'cast', server='one')", url)
	s.must("cast(%q, 'fanout', fanout=True)", url)
	proxy.Heal()
	s.must("release('running')")
	s.want(running(), "running")
	for _, line := range []string{"ran cast", "ran fanout", "ran running"} {
		s.output.waitFor(t, line, 1)
	}
}

// A topic has one queue for all exchanges. A pool gets its own copy, but only of the exchanges that it names.
func scenarioNotifications(t *testing.T, env driverEnv, c cloud) {
	url, s := c.url(), env.start(t)
	s.must("listen(%q, 'audit', pool='audit')", url)
	s.must("notify(%q, 1, 3, exchange='openstack')", url)
	s.must("notify(%q, 4, 6)", url)
	s.must("listen(%q, 'default', exchanges=['nova', 'cinder'], requeue=3)", url)
	for n := 1; n <= 6; n++ {
		s.output.waitFor(t, fmt.Sprint("default got ", n), 1)
	}
	s.output.waitFor(t, "default requeued", 2)
	for n := 4; n <= 6; n++ {
		s.output.waitFor(t, fmt.Sprint("audit got ", n), 1)
	}
	if got := s.lines("audit got "); len(got) != 3 {
		t.Errorf("the pool got %q, want only 4 to 6", got)
	}
}

func scenarioVirtualHosts(t *testing.T, env driverEnv, c cloud) {
	first, second, s := c.url(), c.secondHost().url(), env.start(t)
	s.must("serve(%q, 'first') or listen(%[1]q, 'first-listener')", first)
	s.must("serve(%q, 'second')", second)
	s.want(s.eval("{call(%q, 'who') for _ in range(10)}", first), "{'first'}")
	s.must("cast(%q, 'fanout', fanout=True)", second)
	s.must("notify(%q, 2, 2) or notify(%q, 1, 1)", second, first)
	s.output.waitFor(t, "first got 1", 1)
	s.must("listen(%q, 'second-listener')", second)
	s.output.waitFor(t, "second got 2", 1)
	s.output.waitFor(t, "first got 2", 0)
	s.output.waitFor(t, "ran fanout", 1)
}
