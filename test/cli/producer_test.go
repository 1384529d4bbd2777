package cli

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/proc"
)

// A producer's command may lose its connection, and may be run again, at another node: what it has published is there once.
func TestPubAgain(t *testing.T) {
	t.Parallel()
	nodes := shared.For(t).Nodes
	name, address := unique("billing"), unique("orders")
	run(t, nodes[0], "subscription", "create", name, address)
	proxy := proc.NewProxy(t, nodes[1].AMQP)
	const lines = 20_000
	pub := exec.Command(proc.Binary(t), "pub", address, "--lines", "--producer", "import", "--url", "amqp://"+proxy.Address())
	pub.Stdin = strings.NewReader(strings.Repeat("order\n", lines))
	var out, complaints strings.Builder
	pub.Stdout, pub.Stderr = &out, &complaints
	if err := pub.Start(); err != nil {
		t.Fatal(err)
	}
	for i := range 3 {
		proc.Eventually(t, patience, func() bool { return show(t, nodes[0], name).Messages > uint64(i*lines/5) }, func() string { return "nothing more is published" })
		proxy.Break()
	}
	if err := pub.Wait(); err != nil {
		t.Fatalf("%v: %s%s", err, &out, &complaints)
	}
	wants(t, out.String(), "20_000 accepted, 0 refused, 0 unknown")
	again := exec.Command(proc.Binary(t), "pub", address, "--lines", "--producer", "import", "--url", "amqp://"+nodes[2].AMQP)
	again.Stdin = strings.NewReader(strings.Repeat("order\n", lines+1))
	if out, err := again.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	if got := show(t, nodes[0], name).Messages; got != lines+1 {
		t.Errorf("%d messages are kept, want %d", got, lines+1)
	}
}
