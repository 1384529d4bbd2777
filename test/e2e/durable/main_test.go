//go:build e2e

// Package durable tests durable subscriptions and queues on real clusters: limits, outcomes, identity, memory and disk
// use.
package durable

import (
	"fmt"
	"os"
	"testing"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
)

// config has one policy for each feature that the tests select by address prefix.
const config = `
memory: %dMiB
policies:
  - {pattern: strict.#, allow-reject: true}
  - {pattern: capped.#, max-messages: 100, max-bytes: 1MiB, max-age: 1h, max-in-flight: 20}
  - {pattern: once.#, deduplicate: container, deduplicate-messages: 5000}
  - {pattern: queued.#, type: queue}
  - {pattern: failing.#, dead-letter-address: dlq}
  - {pattern: dlq, type: queue}
  - {pattern: retained.#, retain-age: 1h}
  - {pattern: mixed.failing, dead-letter-address: mixed.dlq}
  - {pattern: mixed.dlq, type: queue}
  - {pattern: blocked.#, dead-letter-address: small-dlq}
  - {pattern: small-dlq, type: queue, allow-reject: true, default-max-messages: 2, default-overflow: reject}
`

var sharedCluster cluster.Shared

func TestMain(m *testing.M) {
	cluster.SetParallelism(4)
	sharedCluster.Options = cluster.Options{Config: fmt.Sprintf(config, *memoryMiB), Env: map[string]string{"POSTHOUSE_AMQP_PLAIN_WITHOUT_TLS": "true", "POSTHOUSE_LIMITS_UNDELETE": "10m"}}
	sharedCluster.Options.Users = map[string]string{"alice": "secret-a", "bob": "secret-b", "carol": "secret-c"}
	code := m.Run()
	sharedCluster.End()
	cluster.RemoveBinaries()
	os.Exit(code)
}

// begin starts a test on the shared cluster. The test must not stop any node.
func begin(t *testing.T) *actor.Scenario {
	t.Helper()
	return actor.Begin(t, sharedCluster.For(t))
}

// beginBalanced is begin for tests that check first-acquirer. It waits until the leaders have settled, because a new
// leader can clear that flag on messages that were never delivered.
func beginBalanced(t *testing.T) *actor.Scenario {
	t.Helper()
	s := begin(t)
	s.Cluster.WaitBalanced(actor.Timeout)
	return s
}

// beginIsolated marks the test as parallel and starts it on a cluster of its own, whose nodes it may stop.
func beginIsolated(t *testing.T) *actor.Scenario {
	t.Helper()
	t.Parallel()
	options := sharedCluster.Options
	options.ShortTimeouts = true
	return actor.Begin(t, cluster.Start(t, options))
}

// highLimits are high enough for any backlog in these tests.
var highLimits = map[string]any{plainamqp.PropMaxMessages: uint64(5_000_000), plainamqp.PropMaxBytes: uint64(4 << 30)}
