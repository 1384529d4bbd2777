// Package lifecycle grows, shrinks, backs up, recovers and upgrades real clusters.
package lifecycle

import (
	"os"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
)

func TestMain(m *testing.M) {
	proc.SetParallelism(testenv.Size(3, 1))
	code := m.Run()
	proc.RemoveBinaries()
	os.Exit(code)
}

// begin starts a parallel test on a new cluster.
func begin(t *testing.T, o proc.Options) *actor.Scenario {
	t.Helper()
	t.Parallel()
	return actor.Begin(t, proc.Start(t, o))
}

// pace is the pause between the messages of a publisher that runs for a whole test.
func pace() time.Duration { return testenv.Size(5*time.Millisecond, time.Millisecond) }
