// Package auth has a real cluster speak TLS: nodes with each other, and clients that log in in every way with them.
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
	dir     string // of the certificates
	cluster proc.Shared
)

// names of the nodes.
var names = []string{"a", "b", "c"}

func TestMain(m *testing.M) {
	var err error
	if dir, err = os.MkdirTemp("", "posthouse-secure-"); err != nil {
		panic(err)
	}
	authority(dir)
	for _, node := range names {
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
		"POSTHOUSE_CLUSTER_TLS_CERT": file("$NODE.crt"), "POSTHOUSE_CLUSTER_TLS_KEY": file("$NODE.key"), "POSTHOUSE_CLUSTER_TLS_CA": file("ca.crt"),
		"POSTHOUSE_AMQP_TLS_CERT": file("$NODE.crt"), "POSTHOUSE_AMQP_TLS_KEY": file("$NODE.key"), "POSTHOUSE_AMQP_TLS_CLIENT_CA": file("ca.crt"),
		"POSTHOUSE_AMQP_ANONYMOUS": "false",
	}}
	code := m.Run()
	cluster.End()
	proton.RemovePrograms()
	proc.RemoveBinaries()
	os.RemoveAll(dir)
	os.Exit(code)
}

func authority(dir string) {
	if _, err := certs.InitAuthority(dir, "test", 24*time.Hour); err != nil {
		panic(err)
	}
}

// issue makes a node's certificate, in place of one that it has.
func issue(dir, node string) {
	if _, err := certs.Issue(dir, certs.Request{Node: node, Hosts: []string{"127.0.0.1", node + ".example.com"}, Valid: time.Hour, Overwrite: true}); err != nil {
		panic(err)
	}
}

// user makes a user's certificate.
func user(t *testing.T, name string) certs.Made {
	t.Helper()
	made, err := certs.Issue(dir, certs.Request{User: name, Valid: time.Hour, Overwrite: true})
	if err != nil {
		t.Fatal(err)
	}
	return made
}

func begin(t *testing.T) *actor.Scenario {
	t.Helper()
	return actor.Begin(t, cluster.For(t))
}
