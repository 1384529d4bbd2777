//go:build e2e

package cli

import (
	"archive/zip"
	"compress/gzip"
	"encoding/base64"
	"encoding/hex"
	"io"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestSupportBundleHasNoSecretsOrBodies(t *testing.T) {
	t.Parallel()
	const password, brokerPassword, misplaced, body = "planted-password", "planted-for-broker", "planted-as-name", "planted-body"
	n := cluster.Start(t, cluster.Options{
		Nodes: 1, Shards: 1, CA: newCA(t), AMQPS: true, Users: map[string]string{"bob": password},
		Env: map[string]string{"POSTHOUSE_LOG_LEVEL": "debug"},
	}).Nodes[0]
	token := strings.TrimSpace(run(t, n, "token", "add", "bob"))
	run(t, n, "subscription", "create", "billing", "orders", "--owner", "bob", "--max-messages", "1")
	pub := n.Cmd("pub", "orders", body, "--count", "3", "--property", "key="+body)
	pub.Env = append(pub.Env, "POSTHOUSE_API=", "POSTHOUSE_URL=amqps://bob:"+password+"@"+n.AMQPS)
	if out, err := pub.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	wantContains(t, run(t, n, "subscription", "peek", "billing"), body)
	broker := n.Cmd("apply", "-f", "-")
	broker.Stdin = strings.NewReader(`brokers: [{name: far, urls: ["amqps://127.0.0.1:1"], user: u, password: {env: FAR_PASSWORD}}]`)
	broker.Env = append(broker.Env, "FAR_PASSWORD="+brokerPassword)
	if out, err := broker.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	stranger := n.API()
	stranger.User = misplaced
	if stranger.Ready(t.Context()) == nil {
		t.Fatal("an unknown user has logged in")
	}

	files := supportBundle(t, n)
	if files["missing.txt"] != "" {
		t.Error(files["missing.txt"])
	}
	wantContains(t, files["subscriptions.json"], "billing")
	wantContains(t, files["nodes/a/log.txt"], "billing")
	wantContains(t, files["nodes/a/settings.json"], n.AMQPS)
	wantContains(t, files["nodes/a/goroutines.txt"], "main.main")
	for _, secret := range []string{password, brokerPassword, misplaced, body, token, cluster.AdminPassword, "PRIVATE KEY", "admin action"} {
		for _, form := range []string{secret, hex.EncodeToString([]byte(secret)), base64.RawStdEncoding.EncodeToString([]byte(secret))} {
			for name, text := range files {
				if strings.Contains(text, form) {
					t.Errorf("%s contains %q as %q", name, secret, form)
				}
			}
		}
	}
}

func TestSupportBundleHasTheLastCrash(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1})
	n := c.Nodes[0]
	if err := syscall.Kill(n.PID(), syscall.SIGABRT); err != nil {
		t.Fatal(err)
	}
	if n.WaitExit(time.Minute) == nil {
		t.Fatal("the node has not crashed")
	}
	n.Start()
	c.WaitReady(time.Minute)
	wantContains(t, n.Log(), "this node crashed")
	n.Kill() // a further restart keeps the report
	n.Start()
	c.WaitReady(time.Minute)

	log := supportBundle(t, n)["nodes/a/log.txt"]
	wantContains(t, log, "--- last crash", "SIGABRT", "main.serve(...)", "--- log since the last start")
	if strings.Contains(log, "this node crashed") {
		t.Error("the second restart reports the crash as new")
	}
}

func TestSupportBundleFindsTheMembersAndSurvivesTheirLoss(t *testing.T) {
	testenv.SoakOnly(t)
	nodes := cluster.Start(t, cluster.Options{CA: newCA(t)}).Nodes
	a, b, c := nodes[0], nodes[1], nodes[2]
	files := supportBundle(t, a)
	for _, n := range nodes {
		wantContains(t, files["nodes/"+n.Name+"/settings.json"], n.Admin)
	}

	b.Pause()
	defer b.Continue()
	c.Kill()
	t.Setenv("POSTHOUSE_PASSWORD", cluster.AdminPassword)
	files = supportBundle(t, a, "--timeout", "5s", "--user", cluster.AdminUser, "--api", "https://"+b.Admin+",https://"+a.Admin)
	wantContains(t, files["missing.txt"], "nodes/b: ", "nodes/c: ", b.Admin)
	wantContains(t, files["nodes/a/cluster.json"], `"degraded":true`)
	wantContains(t, files["nodes/a/metrics.txt"], "posthouse_")
}

// supportBundle runs the command, and returns the archive's files by name, with the profiles decompressed.
func supportBundle(t *testing.T, n *cluster.Node, flags ...string) map[string]string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "bundle.zip")
	t.Log(run(t, n, append([]string{"support-bundle", path}, flags...)...))
	archive, err := zip.OpenReader(path)
	if err != nil {
		t.Fatal(err)
	}
	defer archive.Close()
	files := map[string]string{}
	for _, f := range archive.File {
		r, err := f.Open()
		if err == nil && strings.HasSuffix(f.Name, ".pprof") {
			r, err = gzip.NewReader(r)
		}
		if err != nil {
			t.Fatal(err)
		}
		data, err := io.ReadAll(r)
		if err != nil {
			t.Fatal(err)
		}
		files[f.Name] = string(data)
	}
	return files
}

// newCA returns the directory of a new CA.
func newCA(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	if _, err := certs.InitCA(dir, "test", 2*cluster.CertificateValidity); err != nil {
		t.Fatal(err)
	}
	return dir
}
