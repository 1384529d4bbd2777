package leader

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A message that fails again and again is reported once, when it has held back others for a minute.
func TestG14HeldGroupRaisesAnAlarm(t *testing.T) {
	var events eventLog
	withShard(t, func(c *Config) { c.Events = events.record }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{RedeliveryDelayMS: 1000, MaxRedeliveryDelayMS: 1000})
		worker := ts.connect("r1", 1)
		worker.publish("news", "poison")
		worker.attach(attachment{sub: sub, gen: 1, credit: 1000})
		failFor := func(d time.Duration) {
			for range int(d / time.Second) {
				worker.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, worker.after(ts, 1001*ms, 1)...)
			}
		}
		failFor(2 * time.Second)
		worker.publish("news", "second", "third")

		failFor(50 * time.Second)
		if got := events.since(ts, 0); got != "" {
			t.Fatalf("got events [%s] before a minute has passed", got)
		}
		failFor(3 * time.Minute)
		if got, want := events.since(ts, 0), "s1 held at 1 with 2"; got != want {
			t.Fatalf("got events [%s], want [%s]", got, want)
		}
	})
}
