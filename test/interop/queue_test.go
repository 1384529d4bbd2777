//go:build external

package interop

import (
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// TestQueue: clients that ask for nothing durable share what is kept of an address, from before they came; what one gives back the next one gets, and
// is told that somebody may have had it.
func TestQueue(t *testing.T) {
	a, b, c := cluster(t)
	each(t, func(t *testing.T, l library) {
		queue, undeliverable, failed := unique("queue.jobs"), "undeliverable", uint32(1)
		if l.name == "cpp" {
			undeliverable, failed = "modified", 0 // Proton C++ can't say the one, and says the other without delivery-failed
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
		p.new("one", 1, 3)
		p.credit("two", 1)
		p.new("two", 4, 4)

		p.settle("one", "m1", "accepted")
		p.settle("one", "m2", "released")
		held := func(n uint64) func(admin.Subscription) bool {
			return func(s admin.Subscription) bool { return s.InFlight == n }
		}
		untilNamed(t, a, queue, "m3 and m4 are held", held(2))
		p.credit("two", 1)
		p.again("two", 2, 0)
		p.settle("one", "m3", undeliverable)
		untilNamed(t, a, queue, "m4 and m2 are held", held(2))
		p.credit("two", 1)
		p.again("two", 3, failed)
		for _, id := range []string{"m2", "m3", "m4"} {
			p.settle("two", id, "accepted")
		}
		p.close("one") // an ordinary link: nothing ends with it
		p.receiver("b", "rest", queue)
		p.new("rest", 5, 8)
		untilNamed(t, a, queue, "all are confirmed", confirmed(8))
		for _, conn := range []string{"a", "b", "c"} {
			p.disconnect(conn)
		}
		p.finish()
	})
}
