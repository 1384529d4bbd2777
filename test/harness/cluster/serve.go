package cluster

import (
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"testing"
)

// PortOffset is a value for `posthouse cluster init --port-offset` that avoids the ports of a developer's own node, those of
// testenv.FreePort, and the kernel's ephemeral range. Use it with LoopbackHost.
const PortOffset = 20_000

// LoopbackHost returns a random loopback address, on which a test can use fixed ports.
func LoopbackHost() string {
	return fmt.Sprintf("127.%d.%d.%d", 1+rand.IntN(254), rand.IntN(256), 1+rand.IntN(254))
}

// ServeFile starts a node whose configuration `posthouse cluster init` wrote for a loopback host and PortOffset, and kills
// it when the test ends. The node's Admin is its metrics listener.
func ServeFile(t testing.TB, config, host string, env ...string) *Node {
	t.Helper()
	n := &Node{Name: host, Admin: fmt.Sprintf("%s:%d", host, 9672+PortOffset), t: t, binary: Binary(t), config: config, env: env,
		log: filepath.Join(t.TempDir(), "node.log")}
	n.Start()
	t.Cleanup(func() {
		n.Kill()
		if t.Failed() {
			t.Logf("log of the node at %s:\n%s", host, n.Log())
		}
	})
	return n
}
