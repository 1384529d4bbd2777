//go:build external

package interop

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/proton"
	"github.com/posthouse/posthouse/test/testenv"
)

// patience bounds every wait for something that must happen.
const patience = 60 * time.Second

// shared is the one cluster of this package. Its idle time-out is short enough to see heart-beats, and long enough for
// a client that waits for its turn on a busy machine.
//
// Beside its nodes there are a router and an edge below that, for clients to be at.
var shared = proc.Shared{Options: proc.Options{
	Routers: []proc.Router{{Name: "router", To: []string{"a", "b"}}, {Name: "edge", To: []string{"router", "c"}, Edge: true}},
	Env:     map[string]string{"POSTHOUSE_AMQP_IDLE_TIMEOUT": idleTimeout.String(), "POSTHOUSE_AMQP_PLAIN_WITHOUT_TLS": "true"},
}}

const config = `
users:
  - {name: alice, password: open sesame}
`

// policies are those that are shipped for OpenStack, and a queue.
func policies() (string, error) {
	openstack, err := os.ReadFile(filepath.Join(testenv.Root(), "deploy/policy/openstack.yaml"))
	return strings.Replace(string(openstack), "\naddresses:\n", "\npolicies:\n  - {pattern: queue.#, type: queue}\n", 1), err
}

const idleTimeout = 8 * time.Second

func TestMain(m *testing.M) {
	rules, err := policies()
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	shared.Options.Config = config + rules
	proton.CPP.Prepare("testdata/peer.cpp")
	proton.C.Prepare("testdata/peer.c", "testdata/rpc.c")
	proc.SetParallelism(6)
	code := m.Run()
	shared.End()
	proton.RemovePrograms()
	proc.RemoveBinaries()
	os.Exit(code)
}

// cluster is the shared cluster, for this test and others at the same time: all leave it as it is.
func cluster(t *testing.T) (a, b, c *proc.Node) {
	t.Helper()
	t.Parallel()
	all := shared.For(t)
	all.WaitBalanced(patience) // a new leader can't know of every message whether somebody has seen it, and says so
	return all.Nodes[0], all.Nodes[1], all.Nodes[2]
}
