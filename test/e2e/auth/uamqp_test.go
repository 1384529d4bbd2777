//go:build e2e

package auth

import (
	"net"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Microsoft's uAMQP, an independent stack that requires TLS, publishes and subscribes, both directly and durably, and
// exchanges outcomes.
func TestUAMQPPublishesAndSubscribesOverTLS(t *testing.T) {
	testenv.SoakOnly(t)
	if out, err := exec.Command(python, "-c", "import uamqp").CombinedOutput(); err != nil {
		t.Skipf("%s cannot import uamqp (Debian: python3-uamqp): %v %s", python, err, out)
	}
	host, port, err := net.SplitHostPort(sharedCluster.For(t).Nodes[1].AMQPS)
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(python, "testdata/uamqp_client.py", host, port, filepath.Join(dir, "ca.crt"), "alice", "open sesame")
	cmd.Env = append(cmd.Environ(), "PYTHONDONTWRITEBYTECODE=1")
	out, err := cmd.Output()
	// Each received message is shown as its size, the size that its publisher declared, and its delivery-count.
	const want = `{"what": "direct", "seen": [1, 1, 0]}
{"what": "direct", "seen": [200000, 200000, 0]}
{"what": "direct", "seen": [0, 0, 0]}
{"what": "direct", "seen": [1, 1, 0]}
{"what": "outcomes", "outcomes": [["Ok", ""], ["Ok", ""], ["Ok", ""], ["Error", "ErrorCodes.NotAllowed"]]}
{"what": "published", "outcomes": [["Ok", ""], ["Ok", ""], ["Ok", ""]]}
{"what": "kept", "seen": [[1, 1, 0], [2, 2, 0], [3, 3, 0]]}
{"what": "again", "seen": [[2, 2, 0], [3, 3, 1]]}
`
	if err != nil || string(out) != want {
		t.Errorf("%v: got\n%s\nwant\n%s", err, out, want)
	}
}
