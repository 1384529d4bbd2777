package sim

import (
	"context"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/auth"
)

// With default settings and a follower down, a small volume holds a useful backlog, and the space comes back when the
// backlog is gone. The follower then catches up from a snapshot.
func TestG10SmallVolumeRecovers(t *testing.T) {
	const volume, size = 48 << 20, 256 << 10
	bubble(t, func(t *testing.T) {
		c := New(t, Options{Waypoint: true, Store: func(_ string, sc *storage.Config) {
			sc.Reserve, sc.LowSpace, sc.FullSpace, sc.SegmentBytes, sc.StateMemory = 0, 0, 0, 0, 0
		}})
		for _, name := range c.Names() {
			c.Node(name).FS.SetFree(volume)
			c.Up(name)
		}
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
		defer cancel()
		w := c.Node("a").Waypoint()
		operator := c.Node("a").Admin()
		subscribe := func(name string) {
			if _, err := operator.CreateSubscription(ctx, anonymous, admin.CreateSubscriptionRequest{Name: name, Address: name}); err != nil {
				t.Fatal(err)
			}
		}
		rng := random(1)
		publish := func(address string) bool {
			payload := make([]byte, size)
			for i := range payload {
				payload[i] = byte(rng.Uint32()) // incompressible
			}
			result := make(answerChan, 1)
			w.Store().Publish(store.Publish{Address: address, Payload: payload, Receipt: result})
			time.Sleep(50 * time.Millisecond)
			return await(t, "an answer", result).Kind == store.Committed
		}
		subscribe("backlog")
		subscribe("next")
		c.Down("c")
		stored := 0
		for publish("backlog") {
			stored += size
		}
		if stored < volume/3 {
			t.Errorf("refused after %d of %d bytes", stored, volume)
		}
		remove := admin.DeleteSubscriptionRequest{SubscriptionRef: admin.SubscriptionRef{Name: "backlog"}, Now: true}
		if _, err := operator.DeleteSubscription(ctx, remove); err != nil {
			t.Fatal(err)
		}
		c.Await("the space is back", func() bool {
			return c.Node("a").Store().Space().Level == storage.SpaceOK && c.Node("b").Store().Space().Level == storage.SpaceOK
		})
		c.Await("a publish is accepted", func() bool { return publish("next") })
		c.Up("c")
		c.SettleWaypoints()
	})
}

// anonymous is the caller of admin operations on a cluster without logins.
var anonymous = auth.NewGuard(auth.Config{}).User(auth.Anonymous)
