package sim

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// fillUntilStopped publishes to a subscription without limits until low disk space stops it, and returns how many messages
// were accepted.
func (c volumeCluster) fillUntilStopped(name string) (accepted uint64) {
	c.T.Helper()
	for range smallVolume / messageSize {
		r := c.publish(name)
		if r.Kind == store.Committed {
			accepted++
			continue
		}
		if want := "disk space is low, so the backlog of " + name; !strings.Contains(r.Err.Description, want) {
			c.T.Fatalf("got the rejection %q, want %q", r.Err.Description, want)
		}
		return accepted
	}
	c.T.Fatalf("%s has not stopped: %+v", name, c.show(name))
	return 0
}

// A forgotten subscription with default settings stops its own address before it costs any other subscription anything. It
// loses nothing, a wiped member still gets its copy, and each remedy ends the rejections at once.
func TestG19ForgottenSubscriptionStopsOnlyItsOwnAddress(t *testing.T) {
	bubble(t, func(t *testing.T) {
		// By default, so small a volume always has less than twice disk.warn free.
		c := startOnVolumes(t, smallVolume, func(sc *storage.Config) {
			sc.WarnSpace, sc.LowSpace, sc.FullSpace = smallVolume/4, smallVolume/8, smallVolume/16
		}, func(*raft.Config) {})
		operator := c.Node("a").Admin()
		c.newOccasionalReader("forgotten", "forgotten", model.Limits{})
		c.newOccasionalReader("jobs", "jobs", model.Limits{})
		lossy := c.newOccasionalReader("lossy", "events", model.Limits{MaxMessages: 1})
		c.fill("events", smallVolume/12)
		recoverable := lossy.show().Recoverable.Messages

		accepted := c.fillUntilStopped("forgotten")
		if accepted*messageSize < smallVolume/4 {
			t.Errorf("the backlog has stopped after %d messages, far from a full disk", accepted)
		}
		c.fill("jobs", 4*messageSize)
		c.replace("c")
		c.Await("c is ready", func() bool { return len(c.Node("c").Waypoint().Status().NotReady) == 0 })
		c.SettleWaypoints()
		if s := c.show("forgotten"); s.Messages != accepted || s.Dropped > 0 || s.Summary().Blocked != "rejecting" {
			t.Errorf("%d messages were accepted, but the stopped subscription is %+v", accepted, s)
		}
		c.Await("the status names the backlog and the remedy", func() bool {
			var conditions []admin.Condition
			for _, name := range c.Names() {
				conditions = append(conditions, c.Node(name).Waypoint().Conditions()...)
			}
			text := fmt.Sprintf("%+v", conditions)
			return strings.Contains(text, "stopped by low disk space") && strings.Contains(text, "set forgotten")
		})
		if got := lossy.show().Recoverable.Messages; got != recoverable || got == 0 {
			t.Errorf("%d dropped messages of another subscription are recoverable, want %d", got, recoverable)
		}

		setMaxBytes := func(limit uint64) {
			request := admin.SetLimitsRequest{Name: "forgotten", Limits: model.Limits{MaxBytes: limit}}
			if _, err := operator.SetLimits(t.Context(), request); err != nil {
				t.Fatal(err)
			}
			time.Sleep(10 * time.Millisecond) // the routers learn of it
		}
		setMaxBytes(smallVolume)
		c.fill("forgotten", 3*messageSize)
		if s := c.show("forgotten"); s.Dropped > 0 || s.DiskLimit > 0 {
			t.Errorf("a backlog below its max-bytes is limited: %+v", s)
		}

		setMaxBytes(model.Unlimited)
		c.fillUntilStopped("forgotten")
		if _, err := operator.DeleteSubscription(t.Context(), admin.DeleteSubscriptionRequest{Name: "forgotten"}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(50 * time.Millisecond) // a removal is answered before the shard has it
		c.fill("forgotten", 3*messageSize)
	})
}
