//go:build e2e

package auth

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// A trace shows the frames inside TLS, but never the password.
func TestTraceShowsNoPassword(t *testing.T) {
	n := sharedCluster.For(t).Nodes[0]
	password := filepath.Join(t.TempDir(), "password")
	if err := os.WriteFile(password, []byte("wrong sesame"), 0o600); err != nil {
		t.Fatal(err)
	}
	out, err := n.Command("pub", "orders", "x", "--trace", "frames", "--url", "amqps://"+n.AMQPS,
		"--user", "alice", "--password-file", password, "--tls-ca", filepath.Join(dir, "ca.crt"))
	if err == nil || out != "" {
		t.Fatalf("with a wrong password: %q %v", out, err)
	}
	text := err.Error()
	for _, want := range []string{"SASL for AMQP 1.0.0", "sasl-mechanisms sasl-server-mechanisms=[",
		"client   0 sasl-init mechanism=SCRAM-SHA-512 initial-response=(", "-bytes-hidden)", "node     0 sasl-outcome code=auth"} {
		if !strings.Contains(text, want) {
			t.Errorf("%q is missing in\n%s", want, text)
		}
	}
	if strings.Contains(text, "sesame") {
		t.Errorf("the trace contains the password:\n%s", text)
	}
}

// A connection is listed with its user, TLS version and SASL mechanism.
func TestConnectionsAreListedWithTheirUsers(t *testing.T) {
	s := begin(t)
	nodes := s.Cluster.Nodes
	bob := user(t, "bob")
	sub := nodes[0].Cmd("sub", "listed", "--url", "amqps://"+nodes[0].AMQPS, "--tls-ca", filepath.Join(dir, "ca.crt"),
		"--tls-cert", bob.Cert, "--tls-key", bob.Key)
	var stderr strings.Builder
	sub.Stderr = &stderr
	if err := sub.Start(); err != nil {
		t.Fatal(err)
	}
	defer sub.Process.Kill()
	var all []admin.Connection
	var err error
	listsOne := func() bool {
		var out string
		out, err = nodes[1].Command("connection", "ls", "--node", nodes[0].Name, "--address", "listed", "--user", "bob",
			"--rate", "0", "--output", "json")
		return err == nil && json.Unmarshal([]byte(out), &all) == nil && len(all) == 1
	}
	s.Eventually(listsOne, func() string { return fmt.Sprint("bob's connection is not listed at the other node: ", err) })
	if c := all[0]; c.User != "bob" || c.Node != nodes[0].Name || c.TLS != "TLS 1.3" || c.SASL != "EXTERNAL" {
		t.Errorf("%+v", c)
	}
	if _, err := nodes[2].Command("connection", "close", all[0].ID); err != nil {
		t.Error(err)
	}
	// sub reconnects, and says why.
	closed := all[0].ID
	s.Eventually(func() bool { return listsOne() && all[0].ID != closed },
		func() string { return fmt.Sprint("sub has not reconnected: ", err) })
	if err := sub.Process.Signal(os.Interrupt); err != nil {
		t.Fatal(err)
	}
	if err := sub.Wait(); err != nil || !strings.Contains(stderr.String(), "closed by an operator") {
		t.Errorf("sub ended with %v and printed %q; want it to report that an operator closed its connection", err, &stderr)
	}
}
