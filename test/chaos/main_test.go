//go:build e2e

// Package chaos injects disk, network and file faults into real clusters, and verifies the guarantees. The nodes are
// built with the tag posthouse_faults, which lets a test control their disks.
package chaos

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
)

// cluster is shared by the package's tests. Its nodes reach each other through proxies.
var sharedCluster = cluster.Shared{Options: cluster.Options{Tags: []string{"posthouse_faults"}, Proxies: true, ShortTimeouts: true, OnDisk: true}}

// sockets is the directory of the nodes' fault control sockets. Socket paths must be short.
var sockets string

func TestMain(m *testing.M) { os.Exit(run(m)) }

func run(m *testing.M) int {
	var err error
	if sockets, err = os.MkdirTemp("", "ph"); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer os.RemoveAll(sockets)
	sharedCluster.Options.Env = map[string]string{"POSTHOUSE_TEST_FAULTS": filepath.Join(sockets, "$NODE")}
	defer cluster.RemoveBinaries()
	defer sharedCluster.End()
	return m.Run()
}

// begin starts a scenario on the shared cluster, and clears all faults when it ends. A failed test may leave damaged
// files behind, so the next test gets a new cluster.
func begin(t *testing.T) *actor.Scenario {
	t.Helper()
	t.Cleanup(func() {
		if t.Failed() {
			sharedCluster.End()
		}
	})
	s := actor.Begin(t, sharedCluster.For(t))
	t.Cleanup(func() { // runs before the actors stop, which may be waiting on a fault
		for i, n := range s.Cluster.Nodes {
			s.Cluster.Rejoin(i)
			os.Remove(atStart(n))
			if n.Running() {
				tryDrive(n, "clear")
				tryDrive(n, "free off")
			}
		}
	})
	return s
}

// highLimits are high enough for any backlog in these tests.
var highLimits = map[string]any{plainamqp.PropMaxMessages: uint64(5_000_000), plainamqp.PropMaxBytes: uint64(4 << 30)}
