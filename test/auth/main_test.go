// Package auth tests TLS and authentication on a real cluster: between the nodes, and for clients with every mechanism.
package auth

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/proton"
)

var (
	dir     string // holds the certificates
	cluster proc.Shared
)

// nodeNames lists the cluster's nodes.
var nodeNames = []string{"a", "b", "c"}

func TestMain(m *testing.M) {
	var err error
	if dir, err = os.MkdirTemp("", "posthouse-secure-"); err != nil {
		panic(err)
	}
	initCA(dir)
	for _, node := range nodeNames {
		issue(dir, node)
	}
	file := func(name string) string { return filepath.Join(dir, name) }
	const config = `
users:
  - {name: alice, password: open sesame}
policies:
  - {pattern: "amqps://127.0.0.1/uamqp.direct", settlement: end-to-end}
`
	cluster.Options = proc.Options{AMQPS: true, WebSocket: true, Config: config, Env: map[string]string{
		"POSTHOUSE_CLUSTER_TLS_CERT": file("$NODE.crt"), "POSTHOUSE_CLUSTER_TLS_KEY": file("$NODE.key"),
		"POSTHOUSE_CLUSTER_TLS_CA": file("ca.crt"),
		"POSTHOUSE_AMQP_TLS_CERT":  file("$NODE.crt"), "POSTHOUSE_AMQP_TLS_KEY": file("$NODE.key"),
		"POSTHOUSE_AMQP_TLS_CLIENT_CA": file("ca.crt"),
		"POSTHOUSE_AMQP_ANONYMOUS":     "false",
	}}
	code := m.Run()
	cluster.End()
	proton.RemovePrograms()
	proc.RemoveBinaries()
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
	return actor.Begin(t, cluster.For(t))
}
