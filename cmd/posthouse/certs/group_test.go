package certs

import (
	"bytes"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// testGroup is a Group of node a's cluster and client certificates, which are in the same file.
type testGroup struct {
	*Group
	t            *testing.T
	files        Files
	node, client *Set
	logged       bytes.Buffer
}

func newTestGroup(t *testing.T, f Files) *testGroup {
	g := &testGroup{t: t, files: f, client: load(t, Files{Cert: f.Cert, Key: f.Key})}
	var err error
	if g.node, err = LoadNode(f, "a"); err != nil {
		t.Fatal(err)
	}
	g.Group = NewGroup(slog.New(slog.NewTextHandler(&g.logged, nil)), g.node, nil, g.client)
	return g
}

// expect polls twice, and checks the numbers of certificates and errors that were logged since the last call.
func (g *testGroup) expect(step string, now time.Time, loaded, errors int) {
	g.t.Helper()
	g.poll(now, false)
	g.poll(now, false)
	text := g.logged.String()
	if strings.Count(text, "loaded a certificate") != loaded || strings.Count(text, "level=ERROR") != errors {
		g.t.Errorf("%s: want %d certificates and %d errors in the log:\n%s", step, loaded, errors, text)
	}
	g.logged.Reset()
}

// install writes the contents of the sources to a file.
func install(t *testing.T, file string, sources ...string) {
	t.Helper()
	var all []byte
	for _, source := range sources {
		b, err := os.ReadFile(source)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, b...)
	}
	if err := os.WriteFile(file, all, 0o600); err != nil {
		t.Fatal(err)
	}
}

func (g *testGroup) install(f Files) {
	install(g.t, g.files.Cert, f.Cert)
	install(g.t, g.files.Key, f.Key)
}

func TestReloadRefusesWhatOtherNodesWould(t *testing.T) {
	dir, other := newCADir(t), newCADir(t)
	// Node names are case-sensitive, so the host A does not make b's certificate valid for a.
	for _, r := range []Request{{Node: "b", Hosts: []string{"A"}, Validity: time.Hour}, {Node: "expired", Validity: time.Nanosecond}} {
		if _, err := Issue(dir, r); err != nil {
			t.Fatal(err)
		}
	}
	g := newTestGroup(t, files(dir, "a"))
	g.expect("start", time.Now(), 1, 0)
	node, client := g.node.current.Load(), g.client.current.Load()
	for name, f := range map[string]Files{"other CA": files(other, "a"), "other node": files(dir, "b"), "expired": files(dir, "expired")} {
		g.install(f)
		g.expect(name, time.Now(), 0, 1)
		if g.node.current.Load() != node || g.client.current.Load() != client {
			t.Errorf("%s: the certificate is in use", name)
		}
	}
	g.Reload()
	g.expect("requested reload", time.Now(), 0, 1)
}

func TestCACanBeReplacedWithoutARestart(t *testing.T) {
	dir, next := newCADir(t), newCADir(t)
	f := files(dir, "a")
	g := newTestGroup(t, f)
	install(t, f.CA, f.CA, files(next, "a").CA)
	g.expect("both CAs", time.Now(), 1, 0)
	if _, err := Renew(next, Pair{f.Cert, f.Key}, time.Hour, true); err != nil {
		t.Fatal(err)
	}
	g.expect("renewed", time.Now(), 1, 0)
	install(t, f.CA, files(next, "a").CA)
	g.expect("only the new CA", time.Now(), 0, 0)

	third := files(newCADir(t), "a")
	g.install(third)
	install(t, f.CA, third.CA)
	g.expect("all files at once, as in a Kubernetes Secret", time.Now(), 1, 0)
}

// A node whose certificate has never passed the check can still renew it.
func TestCertificateThatFailedTheCheckCanBeRenewed(t *testing.T) {
	dir := newCADir(t)
	f := files(dir, "a")
	f.CA = filepath.Join(newCADir(t), "ca.crt")
	g := newTestGroup(t, f)
	g.expect("start", time.Now(), 1, 1)
	if _, err := Renew(dir, Pair{f.Cert, f.Key}, time.Hour, false); err != nil {
		t.Fatal(err)
	}
	g.expect("renewed", time.Now(), 1, 1)
}

func TestExpiryIsLogged(t *testing.T) {
	g := newTestGroup(t, files(newCADir(t), "a"))
	g.expect("valid", time.Now(), 1, 0)
	g.expect("expired", time.Now().Add(2*time.Hour), 0, 1)
}
