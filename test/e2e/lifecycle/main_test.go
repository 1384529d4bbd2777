//go:build e2e

// Package lifecycle grows, shrinks, backs up, recovers and upgrades real clusters.
package lifecycle

import (
	"os"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestMain(m *testing.M) {
	cluster.SetParallelism(testenv.Size(3, 1))
	code := m.Run()
	cluster.RemoveBinaries()
	os.Exit(code)
}

// begin starts a parallel test on a new cluster.
func begin(t *testing.T, o cluster.Options) *actor.Scenario {
	t.Helper()
	t.Parallel()
	return actor.Begin(t, cluster.Start(t, o))
}

// pace is the pause between the messages of a publisher that runs for a whole test.
func pace() time.Duration { return testenv.Size(5*time.Millisecond, time.Millisecond) }
