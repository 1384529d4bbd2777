package leader

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/ingest"
)

// While the log is short of space a publish waits, but only for a limited time.
func TestG10PublishesWaitForLogSpace(t *testing.T) {
	var short atomic.Bool
	withShard(t, func(c *Config) { c.ShortOfLog = short.Load }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p := ts.connect("r1", 1)
		p.publish("news", "1")
		short.Store(true)
		p.publish("news", "2")
		waitForTick(t, ts)
		ts.wantPending(sub, span(1, 1))

		time.Sleep(ingest.MaxLogSpaceWait)
		waitForTick(t, ts)
		ts.wantPending(sub, span(1, 2))

		p.publish("news", "3")
		short.Store(false)
		waitForTick(t, ts)
		ts.wantPending(sub, span(1, 3))
	})
}
