package work

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func TestG15DeferralLastsUntilTheRouterResumes(t *testing.T) {
	var turns Turns
	const lastQueued = 3
	first := &rpc.PublishItem{StreamSeq: 1, User: "bob"}
	if turns.Defers(first, lastQueued, false) {
		t.Fatal("the first item is deferred")
	}
	turns.Charge(first, maxTurn)
	if !turns.Defers(&rpc.PublishItem{StreamSeq: 2, User: "bob"}, lastQueued, false) {
		t.Error("bob continues after his turn")
	}
	if turns.Defers(&rpc.PublishItem{StreamSeq: 3, User: "alice"}, lastQueued, false) {
		t.Error("alice is deferred for the work of bob")
	}
	if !turns.Defers(&rpc.PublishItem{StreamSeq: 4, User: "bob"}, 5, false) {
		t.Error("in the next round, an item of bob overtakes his deferred one")
	}
	if turns.Defers(&rpc.PublishItem{StreamSeq: 5, User: "bob", Resumes: true}, 5, false) {
		t.Error("bob is deferred although the router has gone back to his first deferred item")
	}
}

func TestG15CooldownLastsTwiceAsLongAsTheCommandTook(t *testing.T) {
	bob := &rpc.PublishItem{User: "bob"}
	for took, want := range map[time.Duration]time.Duration{300 * time.Millisecond: 600 * time.Millisecond, time.Minute: maxCooldown} {
		var cooldowns Cooldowns
		start := time.Now()
		cooldowns.StartBatch(start)
		cooldowns.Add(bob.Publisher())
		cooldowns.Applied(start.Add(took))
		cooldowns.StartBatch(start.Add(took))
		if got := cooldowns.Remaining(bob); got != want {
			t.Errorf("after a command of %v, the cooldown of bob lasts %v, want %v", took, got, want)
		}
	}
}

func TestG15PublisherHasOneWideSlotPerNode(t *testing.T) {
	var node NodeSlots
	one, other := NewWideSlots(&node), NewWideSlots(&node)
	bob, alice := rpc.NewPublisher("bob", 0), rpc.NewPublisher("alice", 0)
	if !one.Take(bob) || other.Take(bob) || !other.Take(alice) {
		t.Fatal("want bob to get a slot at one leader only, and alice to get her own")
	}
	one.Release()
	if !other.Take(bob) {
		t.Error("the released slot is still taken")
	}
}
