// Package failover breaks nodes of real clusters, and finds every promise kept.
package failover

import (
	"flag"
	"os"
	"testing"

	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
)

var long = flag.Bool("long", false, "each node is killed in turn, and not one alone")

// some is how many of so many cases a test has: one, or all of them with -long.
func some(cases int) int {
	if *long {
		return cases
	}
	return 1
}

// cluster is three nodes, for all tests of the package.
var cluster proc.Shared

func TestMain(m *testing.M) {
	code := m.Run()
	cluster.End()
	proc.RemoveBinaries()
	os.Exit(code)
}

func begin(t *testing.T) *actor.Story {
	t.Helper()
	return actor.Begin(t, cluster.For(t))
}
