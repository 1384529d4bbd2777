//go:build e2e

package cli

import (
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// overflow creates a subscription, named like its address, that holds 4 messages and has dropped 10. The first is "urgent".
func overflow(t *testing.T, n *cluster.Node) (name string) {
	name = unique("overflowed")
	run(t, n, "subscription", "create", name, name, "--max-messages", "4")
	run(t, n, "pub", name, "urgent", "--property", "kind=urgent")
	run(t, n, "pub", name, "routine", "--count", "13")
	cluster.Eventually(t, timeout, func() bool { return showSubscription(t, n, name).Recoverable.Messages == 10 },
		func() string { return fmt.Sprintf("want 10 kept messages, got %+v", showSubscription(t, n, name)) })
	return name
}

// firstDrop returns the sequence number of the oldest recoverable message.
func firstDrop(t *testing.T, n *cluster.Node, name string) string {
	var kept []admin.Message
	decode(t, run(t, n, "subscription", "peek", name, "--dropped", "--output", "json"), &kept)
	return fmt.Sprint(kept[0].Seq)
}

func TestG17CLIListsReadsAndRedeliversDrops(t *testing.T) {
	t.Parallel()
	n := shared.For(t).Nodes[0]
	name := overflow(t, n)
	do := func(verb string, args ...string) string {
		t.Helper()
		return run(t, n, append([]string{"subscription", verb, name}, args...)...)
	}
	first := firstDrop(t, n, name)

	wantContains(t, do("show"), "dropped range", "subscription drops "+name)
	wantContains(t, do("drops", "--since", "2h"), "max-messages", "10 dropped, 10 recoverable, 0 redelivered")
	wantContains(t, do("drops", "--until", "2020-01-31 08:00"), "no drops")
	wantContains(t, do("drops", "--cause", "rejected"), "no drops")
	wantFailure(t, n, 1, []string{"is not known"}, "subscription", "drops", name, "--cause", "overflow")
	wantContains(t, do("peek", "--dropped", "--selector", "kind = 'urgent'"), "urgent", "(max-messages)")
	wantContains(t, do("message", first, "--dropped"), "urgent", "(max-messages)")
	if out := do("export", "--dropped"); strings.Count(out, `"cause":"max-messages"`) != 10 {
		t.Errorf("want 10 exported drops, got\n%s", out)
	}

	failedPreview := func() string {
		out, err := n.Command("subscription", "redeliver", name, "--dry-run")
		return fmt.Sprint(out, err)
	}
	wantContains(t, failedPreview(), "would redeliver 0 of 10 messages", "exit status 1", "the backlog is full")
	wantContains(t, do("redeliver", "--dry-run", "--follow"), "would redeliver 10 of 10 messages")
	do("set", "--max-messages", "6")
	wantContains(t, failedPreview(), "would redeliver 2 of 10 messages", "exit status 1", "8 messages left")
	wantContains(t, do("redeliver", "--selector", "kind = 'urgent'"), "redelivered 1 of 1 message")
	wantContains(t, do("peek"), "copy of "+first)
	wantFailure(t, n, 1, []string{"8 messages left", "raise max-messages", "--follow"}, "subscription", "redeliver", name)

	var consumer sync.WaitGroup
	defer consumer.Wait()
	consumer.Go(func() {
		out, err := n.Command("sub", name, "--durable", name, "--count", "14", "--idle", timeout.String())
		if err != nil || strings.Count(out, "routine") != 13 {
			t.Errorf("want every message, got %v:\n%s", err, out)
		}
	})
	var done admin.Redelivery
	if decode(t, do("redeliver", "--follow", "--output", "json"), &done); done.Redelivered != 8 {
		t.Errorf("want 8 redelivered messages, got %+v", done)
	}
	wantContains(t, do("drops"), "10 dropped, 0 recoverable, 10 redelivered")
}

func TestG17CLINamesTheDropsThatItErases(t *testing.T) {
	t.Parallel()
	n := shared.For(t).Nodes[1]
	name := overflow(t, n)
	first := firstDrop(t, n, name)

	wantFailure(t, n, 2, []string{"keep-dropped from 4d to off", "erases"}, "subscription", "set", name, "--keep-dropped", "off")
	wantFailure(t, n, 2, []string{"10 recoverable drops"}, "subscription", "rm", name, "--now")
	wantContains(t, run(t, n, "subscription", "skip", name, first, "--erase", "--yes"), "dropped message "+first)
	wantContains(t, run(t, n, "subscription", "purge", name, "--keep", "--yes"), "dropped 4 messages")
	wantFailure(t, n, 2, []string{"drops 0 messages", "erases 13 earlier drops"}, "subscription", "purge", name)
	wantContains(t, run(t, n, "subscription", "purge", name, "--yes"), "erased 13 earlier drops")
	wantContains(t, run(t, n, "subscription", "peek", name, "--dropped"), "no messages")
}
