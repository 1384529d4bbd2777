//go:build e2e

// Package network tests multi-hop networks of routers and edges.
package network

import (
	"os"
	"testing"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

func TestMain(m *testing.M) {
	code := m.Run()
	cluster.RemoveBinaries()
	os.Exit(code)
}

func begin(t *testing.T, o cluster.Options) *actor.Scenario {
	t.Helper()
	return actor.Begin(t, cluster.Start(t, o))
}
