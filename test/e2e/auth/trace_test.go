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
	done := make(chan error, 1)
	go func() {
		_, err := nodes[0].Command("sub", "listed", "--count", "1", "--url", "amqps://"+nodes[0].AMQPS, "--tls-ca",
			filepath.Join(dir, "ca.crt"), "--tls-cert", bob.Cert, "--tls-key", bob.Key)
		done <- err
	}()
	var all []admin.Connection
	var err error
	s.Eventually(func() bool {
		var out string
		out, err = nodes[1].Command("connection", "ls", "--node", nodes[0].Name, "--address", "listed", "--user", "bob",
			"--rate", "0", "--output", "json")
		return err == nil && json.Unmarshal([]byte(out), &all) == nil && len(all) == 1
	}, func() string { return fmt.Sprint("bob's connection is not listed at the other node: ", err) })
	if c := all[0]; c.User != "bob" || c.Node != nodes[0].Name || c.TLS != "TLS 1.3" || c.SASL != "EXTERNAL" {
		t.Errorf("%+v", c)
	}
	if _, err := nodes[2].Command("connection", "close", all[0].ID); err != nil {
		t.Error(err)
	}
	if err := <-done; err == nil || !strings.Contains(err.Error(), "closed by an operator") {
		t.Errorf("the client got %v, want it closed by an operator", err)
	}
}
