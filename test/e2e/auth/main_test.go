//go:build e2e

// Package auth tests TLS, authentication and authorization on a real cluster with an edge and two further routers.
package auth

import (
	"os"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/proton"
)

var (
	dir           string // holds the certificates
	sharedCluster cluster.Shared
)

// password is that of every user but the first administrator.
const password = "open sesame"

func TestMain(m *testing.M) {
	var err error
	if dir, err = os.MkdirTemp("", "posthouse-secure-"); err != nil {
		panic(err)
	}
	initCA(dir)
	const config = `
policies:
  - {pattern: uamqp.direct, settlement: end-to-end}
  - {pattern: "dlq/#", type: queue}
  - {pattern: "failing/#", dead-letter-address: dlq/all}
`
	// far reaches the members only through branch, so its connections are tunneled.
	site := cluster.Router{Users: []string{"alice", "site-*"}, Addresses: []string{"site/#"}}
	edge, branch, far := site, site, site
	edge.Name, edge.To, edge.Edge = "edge", []string{"a"}, true
	branch.Name, branch.To = "branch", []string{"a"}
	far.Name, far.To = "far", []string{"branch"}
	sharedCluster.Options = cluster.Options{
		CA: dir, AMQPS: true, WebSocket: true, Config: config, Routers: []cluster.Router{edge, branch, far},
		Users: map[string]string{"alice": password, "bob": password, "carol": password},
	}
	cluster.SetParallelism(6)
	code := m.Run()
	sharedCluster.End()
	proton.RemovePrograms()
	cluster.RemoveBinaries()
	os.RemoveAll(dir)
	os.Exit(code)
}

func initCA(dir string) {
	if _, err := certs.InitCA(dir, "test", 24*time.Hour); err != nil {
		panic(err)
	}
}

// issue creates or replaces a node's certificate.
func issue(dir, node string) {
	if _, err := certs.Issue(dir,
		certs.Request{Node: node, Hosts: []string{"127.0.0.1", node + ".example.com"}, Validity: time.Hour, Overwrite: true}); err != nil {
		panic(err)
	}
}

// user creates a user's certificate.
func user(t *testing.T, name string) certs.Issued {
	t.Helper()
	made, err := certs.Issue(dir, certs.Request{User: name, Validity: time.Hour, Overwrite: true})
	if err != nil {
		t.Fatal(err)
	}
	return made
}

func begin(t *testing.T) *actor.Scenario {
	t.Helper()
	return actor.Begin(t, sharedCluster.For(t))
}
