//go:build e2e

package cli

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

// pub has no --producer here, and still stores each line once. sub may print a line again whose acknowledgement was lost.
func TestPubAndSubContinueWhenTheirNodeIsKilled(t *testing.T) {
	nodes := shared.For(t).Nodes
	victim := nodes[1]
	survivor := nodes[0]
	name := unique("billing")
	address := unique("orders")
	run(t, survivor, "subscription", "create", name, address)
	urls := "amqp://" + victim.AMQP + ",amqp://" + survivor.AMQP

	var printed, subErrors, summary, pubErrors strings.Builder
	sub := survivor.Cmd("sub", address, "--durable", name, "--url", urls)
	sub.Stdout = &printed
	sub.Stderr = &subErrors
	pub := survivor.Cmd("pub", address, "--lines", "--url", urls)
	pub.Stdout = &summary
	pub.Stderr = &pubErrors
	input, err := pub.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	for _, cmd := range []*exec.Cmd{sub, pub} {
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		defer cmd.Process.Kill()
	}
	var sent []string
	send := func(lines int) {
		for range lines {
			sent = append(sent, fmt.Sprint(len(sent)))
			fmt.Fprintln(input, sent[len(sent)-1])
		}
	}
	awaitAcknowledged := func() {
		cluster.Eventually(t, timeout, func() bool { return showSubscription(t, survivor, name).Acknowledged >= uint64(len(sent)) },
			func() string { return fmt.Sprintf("%+v", showSubscription(t, survivor, name)) })
	}
	send(1)
	awaitAcknowledged()
	send(2000)
	victim.Kill()
	send(999)
	input.Close()
	if err := pub.Wait(); err != nil {
		t.Fatalf("pub: %v: %s%s", err, &summary, &pubErrors)
	}
	awaitAcknowledged()
	if err := errors.Join(sub.Process.Signal(os.Interrupt), sub.Wait()); err != nil {
		t.Fatalf("sub: %v: %s", err, &subErrors)
	}

	wantContains(t, summary.String(), "3,000 accepted, 0 refused, 0 unknown")
	if stored := showSubscription(t, survivor, name).Enqueued; stored != uint64(len(sent)) {
		t.Errorf("%d messages were stored, want %d", stored, len(sent))
	}
	seen := map[string]bool{}
	firsts := slices.DeleteFunc(strings.Fields(printed.String()), func(line string) bool {
		isRepeat := seen[line]
		seen[line] = true
		return isRepeat
	})
	if !slices.Equal(firsts, sent) {
		t.Errorf("sub printed %d distinct lines, want %d in order", len(firsts), len(sent))
	}
	for _, stderr := range []string{pubErrors.String(), subErrors.String()} {
		wantContains(t, stderr, "warning: lost the connection; reconnecting (amqp://"+victim.AMQP, "note: connected (amqp://"+survivor.AMQP+")")
	}
}
