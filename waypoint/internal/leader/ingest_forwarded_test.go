package leader

import (
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func TestG14RuleDoesNotWaitForABacklogThatOverflowsAnyway(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("readings", model.Limits{MaxMessages: 3})
		local, site, consumer := ts.connect("r1", 1), ts.connect("r2", 1), ts.connect("r3", 1)
		consumer.attach(attachment{sub: sub, gen: 1, credit: 0})
		local.publishN("readings", bodySet{count: 3, size: 10})

		// In each second, local publishers send some messages, and the rule offers one.
		for i, second := range []struct {
			local int
			waits bool
		}{
			{0, true},
			{50, true}, {0, true}, // a single burst
			{2, true}, {2, false}, {2, false}, // a lasting overflow
			{0, true}, {0, true}, // the drops that the rule has caused itself do not count
		} {
			if second.local > 0 {
				local.publishN("readings", bodySet{count: second.local, size: 10})
			}
			time.Sleep(1100 * time.Millisecond)
			stamp := model.Stamp{Subscription: 1, Number: uint64(i + 1), Checksum: uint64(i + 1)}
			site.publishItems(rpc.PublishItem{Address: "readings", Payload: []byte("remote"), Origin: &model.Origin{Stamp: stamp}})
			if answer := site.receive(); strings.Contains(answer, "(limit") != second.waits {
				t.Errorf("second %d: got %s, want the rule to wait: %t", i, answer, second.waits)
			}
		}
	})
}
