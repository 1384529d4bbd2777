// Package durable shows what a durable subscription is to its subscriber, its publishers and its operator, on a real
// cluster: limits, outcomes, identity, memory and disk.
package durable

import (
	"fmt"
	"os"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
)

// config lets subscribers of strict.# choose overflow=reject, caps those of capped.#, knows publishers to once.# by their container-ids,
// and keeps queued.# for whoever comes. What nobody could do anything with of doomed.# goes to graves, and of buried.# to crypt, which is soon full.
const config = `
memory: %dMiB
users:
  - {name: alice, password: secret-a}
  - {name: bob, password: secret-b}
  - {name: carol, password: secret-c}
policies:
  - {pattern: strict.#, allow-reject: true}
  - {pattern: capped.#, max-messages: 100, max-bytes: 1MiB, max-age: 1h, max-in-flight: 20}
  - {pattern: once.#, deduplicate: container, deduplicate-messages: 5000}
  - {pattern: queued.#, type: queue}
  - {pattern: doomed.#, dead-letter-address: graves}
  - {pattern: graves, type: queue}
  - {pattern: buried.#, dead-letter-address: crypt}
  - {pattern: crypt, type: queue, allow-reject: true, default-max-messages: 2, default-overflow: reject}
`

var cluster proc.Shared

func TestMain(m *testing.M) {
	proc.SetParallelism(4)
	cluster.Options = proc.Options{Config: fmt.Sprintf(config, *memoryMiB), Env: map[string]string{"POSTHOUSE_AMQP_PLAIN_WITHOUT_TLS": "true", "POSTHOUSE_LIMITS_UNDELETE": "10m"}}
	code := m.Run()
	cluster.End()
	proc.RemoveBinaries()
	os.Exit(code)
}

// begin starts a test on the shared cluster. The test must not stop any node.
func begin(t *testing.T) *actor.Scenario {
	t.Helper()
	return actor.Begin(t, cluster.For(t))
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
	options := cluster.Options
	options.ShortTimeouts = true
	return actor.Begin(t, proc.Start(t, options))
}

// roomy limits let a backlog grow as far as any test here lets it.
var roomy = map[string]any{amqpclient.PropMaxMessages: uint64(5_000_000), amqpclient.PropMaxBytes: uint64(4 << 30)}
