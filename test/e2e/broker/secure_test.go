//go:build e2e

package broker

import (
	"bytes"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

const password = "the-brokers-password"

// runWithPassword runs a command that reads the password from standard input.
func (l *lab) runWithPassword(line, password string) {
	l.t.Helper()
	cmd := l.via.Cmd(append(strings.Fields(l.name(line)), "--password-stdin")...)
	cmd.Stdin = strings.NewReader(password)
	if out, err := cmd.CombinedOutput(); err != nil {
		l.t.Fatalf("posthouse %s: %v\n%s", line, err, out)
	}
}

// newCA creates a CA, and a certificate for a broker at 127.0.0.1.
func newCA(t *testing.T) (dir string, broker certs.Issued) {
	dir = t.TempDir()
	must(certs.InitCA(dir, "test", time.Hour*24))(t)
	return dir, must(certs.Issue(dir, certs.Request{Node: "broker", Hosts: []string{"127.0.0.1"}, Validity: time.Hour}))(t)
}

// The bridge verifies the broker and logs in. Its secrets stay on the members, and a waypoint works through routers that
// are granted only its address.
func TestG13BridgeLogsInAndKeepsItsSecretsOnMembers(t *testing.T) {
	t.Parallel()
	clusterCA, _ := newCA(t)
	grant := func(r cluster.Router) cluster.Router {
		r.Users, r.Addresses = []string{"alice"}, []string{"jobs"}
		return r
	}
	l := newLab(t, cluster.Start(t, cluster.Options{
		Nodes: 1, Growable: true, CA: clusterCA, Users: map[string]string{"alice": "open sesame"},
		Env: map[string]string{"POSTHOUSE_AMQP_PLAIN_WITHOUT_TLS": "true"},
		Routers: []cluster.Router{
			grant(cluster.Router{Name: "relay", To: []string{"a"}}), grant(cluster.Router{Name: "edge", To: []string{"relay"}, Edge: true}),
		},
	}))
	dir, issued := newCA(t)
	ca, client := filepath.Join(dir, "ca.crt"), must(certs.Issue(dir, certs.Request{User: "posthouse", Validity: time.Hour}))(t)
	logins := make(chan string, 100)
	f := newFake(t, func(f *fake) {
		f.tls = must(certs.Load(certs.Files{Cert: issued.Cert, Key: issued.Key, CA: ca}))(t).Server()
		f.auth = &endpoint.Authentication{
			Check: func(_, user, given string) (string, error) {
				if user != "posthouse" || given != password {
					return "", errors.New("wrong password")
				}
				return user, nil
			},
			External: func(chains [][]*x509.Certificate) (string, error) {
				logins <- chains[0][0].Subject.CommonName
				return "", nil
			},
		}
	})

	url, trust := "amqps://"+f.address, "ca: {file: '"+ca+"'}"
	l.run(withBroker("b", url, l.login("posthouse", "wrong")))
	l.run(withRule("name: r, broker: b, mode: waypoint, address: jobs"))
	l.await("r", "out", withError("unknown authority"))
	l.run(withBroker("b", url, trust, "user: posthouse, password: keep"))
	l.await("r", "out", withError("authentication failed"))
	l.run(withBroker("b", url, "ca: keep", l.login("posthouse", password)))
	l.await("r", "out", inState("active"))

	session := func(node string) *goamqp.Session {
		conn := must(actor.Dial(l.Named(node), "", actor.User{Name: "alice", Password: "open sesame"}))(t)
		t.Cleanup(func() { conn.Close() })
		return must(conn.NewSession(l.ctx, nil))(t)
	}
	s, r := must(session("relay").NewSender(l.ctx, "jobs", nil))(t), must(session("edge").NewReceiver(l.ctx, "jobs", nil))(t)
	l.publish(s, "m")
	l.equal("consumed", l.consume(r, 1), []string{"m"})
	l.equal("messages at the broker", f.ids(), []string{"m"})

	if list := must(l.command("broker ls --output json"))(t); strings.Contains(list+l.via.Log(), password) {
		t.Error("the list or the log reveals the password")
	}
	for _, n := range []*cluster.Node{l.via, l.Named("relay"), l.Named("edge")} {
		found := false
		l.check(filepath.WalkDir(n.Dir, func(path string, _ fs.DirEntry, _ error) error {
			content, _ := os.ReadFile(path)
			// The state may be stored in base64, in any alignment.
			found = found || bytes.Contains(content, []byte(password)) || containsBase64(content, password)
			return nil
		}))
		if found != (n == l.via) {
			t.Errorf("node %s has the password: %t", n.Name, found)
		}
	}

	certificate := fmt.Sprintf("cert: {file: '%s'}, key: {file: '%s'}", client.Cert, client.Key)
	l.run(applying(fmt.Sprintf("brokers: [{name: b, urls: ['%s'], %s, %s}]", url, trust, certificate), "--yes")) // it removes the password
	l.until("a login with the certificate", func() bool { return len(logins) > 0 })
	if name := <-logins; name != "posthouse" {
		t.Errorf("logged in as %q", name)
	}
	if strings.Contains(l.via.Log(), "PRIVATE KEY") {
		t.Error("the log reveals the key")
	}
}

func containsBase64(content []byte, text string) bool {
	for skip := range 3 {
		part := text[skip:][:15]
		if bytes.Contains(content, []byte(base64.StdEncoding.EncodeToString([]byte(part)))) {
			return true
		}
	}
	return false
}
