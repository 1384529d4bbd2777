//go:build e2e

package cli

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

// TestPubProducerDeduplicates checks that `pub --producer` stores each message once, even if it loses its connection or
// is run again at another node.
func TestPubProducerDeduplicates(t *testing.T) {
	t.Parallel()
	nodes := shared.For(t).Nodes
	name, address := unique("billing"), unique("orders")
	run(t, nodes[0], "subscription", "create", name, address)
	proxy := cluster.NewProxy(t, nodes[1].AMQP)
	const lines = 20_000
	pub := exec.Command(cluster.Binary(t), "pub", address, "--lines", "--producer", "import", "--url", "amqp://"+proxy.Address())
	pub.Stdin = strings.NewReader(strings.Repeat("order\n", lines))
	var out, stderr strings.Builder
	pub.Stdout, pub.Stderr = &out, &stderr
	if err := pub.Start(); err != nil {
		t.Fatal(err)
	}
	for i := range 3 {
		cluster.Eventually(t, timeout, func() bool { return showSubscription(t, nodes[0], name).Messages > uint64(i*lines/5) },
			func() string { return "pub makes no progress" })
		proxy.Break()
	}
	if err := pub.Wait(); err != nil {
		t.Fatalf("%v: %s%s", err, &out, &stderr)
	}
	wantContains(t, out.String(), "20,000 accepted, 0 refused, 0 unknown")
	again := exec.Command(cluster.Binary(t), "pub", address, "--lines", "--producer", "import", "--url", "amqp://"+nodes[2].AMQP)
	again.Stdin = strings.NewReader(strings.Repeat("order\n", lines+1))
	if out, err := again.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	if got := showSubscription(t, nodes[0], name).Messages; got != lines+1 {
		t.Errorf("%d messages stored, want %d", got, lines+1)
	}
}
