// Package network tests multi-hop networks of routers and edges.
package network

import (
	"os"
	"testing"

	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
)

func TestMain(m *testing.M) {
	code := m.Run()
	proc.RemoveBinaries()
	os.Exit(code)
}

func begin(t *testing.T, o proc.Options) *actor.Scenario {
	t.Helper()
	return actor.Begin(t, proc.Start(t, o))
}
