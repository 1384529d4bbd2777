// Package failover kills and pauses nodes of real clusters, and verifies the guarantees.
package failover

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

// begin starts a parallel test on a new cluster of three nodes.
func begin(t *testing.T, o proc.Options) *actor.Scenario {
	t.Helper()
	t.Parallel()
	return actor.Begin(t, proc.Start(t, o))
}

// pace is the pause between the messages of a publisher that runs for a whole test. Publishers run at full speed only in
// the soak, because that takes all the CPU there is.
func pace() time.Duration { return testenv.Size(5*time.Millisecond, 0) }
