//go:build external

package interop

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/proton"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// timeout bounds every wait for an expected event.
const timeout = 60 * time.Second

// shared is the cluster that the tests share: three nodes, a router, and an edge router attached to it. The idle
// timeout is short enough to observe heartbeats and long enough for a client that is starved on a busy machine.
var shared = cluster.Shared{Options: cluster.Options{
	Routers: []cluster.Router{{Name: "router", To: []string{"a", "b"}}, {Name: "edge", To: []string{"router", "c"}, Edge: true}},
	Users:   map[string]string{"alice": "open sesame"},
	Env:     map[string]string{"POSTHOUSE_AMQP_IDLE_TIMEOUT": idleTimeout.String(), "POSTHOUSE_AMQP_PLAIN_WITHOUT_TLS": "true"},
}}

// policies returns the shipped OpenStack policies plus one for queues.
func policies() (string, error) {
	openstack, err := os.ReadFile(filepath.Join(testenv.Root(), "deploy/policy/openstack.yaml"))
	return strings.Replace(string(openstack), "\npolicies:\n", "\npolicies:\n  - {pattern: queue.#, type: queue}\n", 1), err
}

const idleTimeout = 8 * time.Second

func TestMain(m *testing.M) {
	rules, err := policies()
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	shared.Options.Config = rules
	proton.CPP.Prepare("testdata/peer.cpp")
	proton.C.Prepare("testdata/peer.c", "testdata/rpc.c")
	cluster.SetParallelism(6)
	code := m.Run()
	shared.End()
	proton.RemovePrograms()
	cluster.RemoveBinaries()
	os.Exit(code)
}

// sharedNodes marks t as parallel and returns the nodes of the shared cluster, which t must not disturb.
func sharedNodes(t *testing.T) (a, b, c *cluster.Node) {
	t.Helper()
	t.Parallel()
	all := shared.For(t)
	all.WaitBalanced(timeout) // a later leader change would mark messages as redelivered
	return all.Nodes[0], all.Nodes[1], all.Nodes[2]
}
