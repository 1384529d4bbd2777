//go:build e2e

// Package routing tests forwarding between the nodes of a real cluster, while their connections break.
package routing

import (
	"fmt"
	"os"
	"testing"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
)

// options describes three nodes that reach each other through proxies. GOGC is fixed, so that the tests of memory
// growth measure what a node retains and not the garbage that its memory bound would allow.
var options = cluster.Options{Proxies: true, Env: map[string]string{"GOGC": "50"}, Config: `
policies:
  - {pattern: refusing/#, isolated: refuse}
  - {pattern: strict.#, unrouted: release}
  - {pattern: jobs.#, distribution: balanced}
`}

// highLimits are high enough for any backlog in these tests.
var highLimits = map[string]any{plainamqp.PropMaxMessages: uint64(5_000_000), plainamqp.PropMaxBytes: uint64(4 << 30)}

func TestMain(m *testing.M) {
	cluster.SetParallelism(3)
	// keeps the oversized message small
	options.Env["POSTHOUSE_AMQP_MAX_MESSAGE_SIZE"] = fmt.Sprintf("%dMiB", *largeMiB+8)
	code := m.Run()
	cluster.RemoveBinaries()
	os.Exit(code)
}

// begin starts a test with heavy load on a new cluster.
func begin(t *testing.T) *actor.Scenario {
	t.Helper()
	return actor.Begin(t, cluster.Start(t, options))
}

// beginParallel starts a test with light load on a new cluster, in parallel with other such tests.
func beginParallel(t *testing.T) *actor.Scenario {
	t.Helper()
	t.Parallel()
	short := options
	short.ShortTimeouts = true
	return actor.Begin(t, cluster.Start(t, short))
}
