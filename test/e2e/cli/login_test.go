//go:build e2e

package cli

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// TestCommandsLogInOrExplainWhyTheyCannot runs the commands that log in, and those that manage logins, against a node from `cluster init`.
func TestCommandsLogInOrExplainWhyTheyCannot(t *testing.T) {
	t.Parallel()
	dir, host := t.TempDir(), cluster.LoopbackHost()
	address := func(port int) string { return fmt.Sprintf("%s:%d", host, port+cluster.PortOffset) }
	const password = "correct horse"
	env := append(os.Environ(), "PH="+cluster.Binary(t), "POSTHOUSE_CONTEXTS="+filepath.Join(dir, "contexts.yaml"), "PASSWORD="+password,
		"AMQP="+address(5672), "AMQPS="+address(5671), "API="+address(8672))
	// sh runs a shell command, and checks its exit code and output.
	sh := func(command string, code int, want ...string) {
		t.Helper()
		cmd := exec.Command("sh", "-ec", command)
		cmd.Dir, cmd.Env = dir, env
		out, err := cmd.CombinedOutput()
		if cmd.ProcessState.ExitCode() != code || strings.Contains(string(out), password) {
			t.Fatalf("%s: %v; want exit code %d and no password in:\n%s", command, err, code, out)
		}
		wantContains(t, string(out), want...)
	}
	sh(fmt.Sprintf("$PH cluster init --dir . --nodes a=%s --port-offset %d", host, cluster.PortOffset), 0)
	sh("sed -i 's/# client-ca/client-ca/' a/posthouse.yaml", 0)
	n := cluster.ServeFile(t, filepath.Join(dir, "a", "posthouse.yaml"), host, "POSTHOUSE_CLUSTER_SHARDS=1")
	cluster.Eventually(t, timeout, func() bool { return n.Get(admin.PathReady, nil) == nil }, func() string { return "node is not ready" })

	sh("$PH role add orders --send 'orders/#' --receive 'orders/#' --create 'orders/#'", 0)
	sh(`echo "$PASSWORD" > password; $PH user add bob --role orders --password-stdin < password`, 0)
	const bob = " --user bob --password-file password"
	sh("$PH sub orders --durable billing --idle 1ms --trace frames"+bob, 0, "SCRAM-SHA-512", "sasl-outcome", "attach")
	sh(`POSTHOUSE_URL="amqp://bob:correct%20horse@$AMQP" $PH pub orders one --trace frames`, 0, "SCRAM-SHA-512", "1 accepted")
	sh("$PH cert issue --dir ca --user bob; $PH sub orders --durable billing -n 1 --tls-cert ca/bob.crt --tls-key ca/bob.key", 0, "one\n")
	sh("$PH token add bob > token; $PH whoami --token-file token", 0, "user     bob")

	for command, want := range map[string]string{
		"$PH pub orders x --url amqp://$AMQP":                                      "The login of the context posthouse is sent only to",
		"$PH pub orders x --url amqp://$AMQPS" + bob:                               "begin --url with amqps://",
		"$PH pub orders x --url amqps://$AMQP":                                     "begin --url with amqp://",
		"$PH pub orders x --password-file password":                                `login as "admin" failed`,
		"$PH pub orders x --tls-cert a/node.crt --tls-key a/node.key":              "its common name must be a user",
		"$PH pub payments x" + bob:                                                 `user "bob" may not send to`,
		"$PH whoami --api http://$API":                                             "begin --api with https://",
		"$PH whoami --password-file password":                                      `login as "admin" failed`,
		"$PH user ls" + bob:                                                        "`posthouse whoami` shows your roles",
		"POSTHOUSE_CONTEXTS=none $PH whoami --api $API --tls-ca ca/ca.crt":         "the node requires a login",
		"POSTHOUSE_CONTEXTS=none $PH pub orders x --url amqps://$AMQPS":            "--tls-ca names the CA",
		"POSTHOUSE_CONTEXTS=none $PH pub orders x --url $AMQPS --tls-ca ca/ca.crt": "the node requires a login",
	} {
		sh(command, 1, want)
	}

	sh("$PH user passwd admin --password-stdin < password; $PH whoami", 0, "also in the context posthouse", "administrator")
	sh("$PH user rm bob --yes; $PH subscription ls", 0, "billing")
	sh("$PH whoami --token-file token", 1, "the token is wrong, expired or revoked")
}
