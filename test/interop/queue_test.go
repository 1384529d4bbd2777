//go:build external

package interop

import (
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// TestReceiversShareTheMessagesOfAQueue checks that non-durable receivers share a queue, including the messages stored before they attached. A
// message that one returns goes to another, marked as redelivered.
func TestReceiversShareTheMessagesOfAQueue(t *testing.T) {
	a, b, c := sharedNodes(t)
	forEachLibrary(t, func(t *testing.T, l library) {
		queue, undeliverable, failed := unique("queue.jobs"), "undeliverable", uint32(1)
		if l.name == "cpp" {
			undeliverable, failed = "modified", 0 // Proton C++ sets neither undeliverable-here nor delivery-failed
		}
		p := l.start(t, unique("worker"))
		p.connect("a", a)
		p.sender("a", "to", queue)
		p.publish("to", 1, 8)

		p.connect("b", b)
		p.connect("c", c)
		p.receiver("b", "one", queue, "manual=1", "credit=0")
		p.receiver("c", "two", queue, "manual=1", "credit=0")
		p.credit("one", 3)
		p.wantNew("one", 1, 3)
		p.credit("two", 1)
		p.wantNew("two", 4, 4)

		p.settle("one", "m1", "accepted")
		p.settle("one", "m2", "released")
		held := func(n uint64) func(admin.Subscription) bool {
			return func(s admin.Subscription) bool { return s.InFlight == n }
		}
		waitNamedSubscription(t, a, queue, "m3 and m4 in flight", held(2))
		p.credit("two", 1)
		p.wantRedelivered("two", 2, 0)
		p.settle("one", "m3", undeliverable)
		waitNamedSubscription(t, a, queue, "m4 and m2 in flight", held(2))
		p.credit("two", 1)
		p.wantRedelivered("two", 3, failed)
		for _, id := range []string{"m2", "m3", "m4"} {
			p.settle("two", id, "accepted")
		}
		p.close("one") // does not delete the queue
		p.receiver("b", "rest", queue)
		p.wantNew("rest", 5, 8)
		waitNamedSubscription(t, a, queue, "all acknowledged", allAcked(8))
		for _, conn := range []string{"a", "b", "c"} {
			p.disconnect(conn)
		}
		p.finish()
	})
}
