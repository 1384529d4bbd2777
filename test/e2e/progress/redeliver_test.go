//go:build e2e

package progress

import (
	"context"
	"fmt"
	"path/filepath"
	"sync"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// startOperators redelivers the drops of "recovered" again and again, at all members at once.
func startOperators(s *actor.Scenario) (stop func()) {
	ctx, cancel := context.WithCancel(s.T.Context())
	var running sync.WaitGroup
	for _, n := range s.Cluster.Nodes {
		api := n.API()
		running.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(200 * time.Millisecond) {
				// It fails while the node is down.
				_, _ = api.RedeliverAll(ctx, admin.RedeliverRequest{SubscriptionRef: admin.SubscriptionRef{Name: "recovered"}, LeaveRoom: true}, nil)
			}
		})
	}
	return func() {
		cancel()
		running.Wait()
	}
}

// shortenDisks makes the disks short until the kept messages are gone and meanwhile has returned.
func shortenDisks(s *actor.Scenario, sockets string, meanwhile func()) {
	s.T.Helper()
	drive := func(command string) {
		for _, n := range s.Cluster.Nodes {
			if err := cluster.DriveDisk(filepath.Join(sockets, n.Name), command); err != nil {
				s.T.Fatalf("node %s, disk, %s: %v", n.Name, command, err)
			}
		}
	}
	// Nobody redelivers the drops of "lossy", so it keeps all since the disks were last short.
	show := func() admin.Subscription { return s.MustShow(s.Cluster.Nodes[0], "lossy") }
	describe := func() string { return fmt.Sprintf("lossy keeps %d messages", show().Kept.Messages) }
	s.Eventually(func() bool { return show().Kept.Messages > 100 }, describe)

	s.Step("the disks become short; %s", describe())
	before := show()
	drive("max-free 90000000") // between disk.low and disk.warn
	s.Eventually(func() bool {
		// It drops all the time, so the latest drops may not be erased yet.
		now := show()
		return now.Kept.Messages <= now.Dropped-before.Dropped
	}, describe)
	meanwhile()
	drive("free off")
}

// checkRecovery checks that a message is missing only if a short disk has erased it, and that the drop log adds up.
func (l *lossy) checkRecovery(s *actor.Scenario, accepted uint64) {
	s.T.Helper()
	n := s.Cluster.Nodes[0]
	got := s.MustShow(n, l.name)
	drops, err := n.API().Drops(s.T.Context(), admin.DropsRequest{SubscriptionRef: admin.SubscriptionRef{Name: l.name}})
	if err != nil || drops.Total.Messages != got.Dropped || drops.Total.Redelivered != got.Redelivered {
		s.T.Errorf("%s has dropped %d and redelivered %d, but its log has %+v, %v", l.name, got.Dropped, got.Redelivered, drops.Total, err)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	ids := map[string]bool{}
	for _, id := range l.received {
		ids[id] = true
	}
	missing := accepted - uint64(len(ids))
	erased := got.Dropped - got.Redelivered
	s.Step("%s: %d copies received, %d messages erased, %d missing", l.name, l.copies, erased, missing)
	if l.copies == 0 || missing > erased {
		s.T.Errorf("%s has received %d copies and misses %d messages, of which %d were erased", l.name, l.copies, missing, erased)
	}
	// If an original were redelivered twice, its ID would be acknowledged twice.
	if got.Redelivered > got.Dropped || got.Acknowledged > uint64(len(ids)) {
		s.T.Errorf("%s has acknowledged %d messages with only %d IDs: %+v", l.name, got.Acknowledged, len(ids), got)
	}
}
