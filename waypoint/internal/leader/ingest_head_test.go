package leader

import (
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

func TestIngestStoresTheGroupAndTheDeliveryTime(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("jobs", model.Limits{})
		due := time.Now().Add(time.Hour)
		grouped := amqp.Message{Properties: &amqp.Properties{GroupID: "a"}, Value: "x"}
		ts.connect("a", 1).publish("jobs", string(grouped.Append(nil)), annotated(t, amqp.AnnotationDeliveryTime, due),
			annotated(t, amqp.AnnotationDeliveryTime, time.Now()), delayedBy(t, time.Second))
		ts.wait()

		cur, _ := ts.machine.Cursor(sub)
		for i, want := range []message.Head{
			{Group: 0xd24ec4f1a98c6e5b}, // XXH64 of "a"
			{Delay: shard.Delay{Until: due.UnixMilli()}},
			{}, // its time had come
			{Delay: shard.Delay{Millis: 1000}},
		} {
			stored, err := ts.machine.Message(cur.Feed, uint64(i+1))
			m := message.WithoutPayload(&stored)
			if got := (message.Head{Delay: m.Delay, Group: m.Group}); err != nil || got != want {
				t.Errorf("message %d: got %+v and %v, want %+v", i+1, got, err, want)
			}
		}
	})
}

// A message is refused if max-age would drop it before it is due, in its queue or in every subscription of its feed.
func TestDelayBeyondMaxAgeIsRefused(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		minute := model.Limits{MaxAgeMS: 60_000}
		hour := model.Limits{MaxAgeMS: 3600_000}
		a := ts.connect("a", 1)
		expect := func(address string, delay time.Duration, wantRefused bool) {
			t.Helper()
			for _, payload := range []string{delayedBy(t, delay), annotated(t, amqp.AnnotationDeliveryTime, time.Now().Add(delay))} {
				a.receive()
				a.publish(address, payload)
				if got := a.receive(); strings.Contains(got, "(delay") != wantRefused {
					t.Errorf("a delay of %v on %s: got %q, want refused=%v", delay, address, got, wantRefused)
				}
			}
		}

		ts.subscribeShared("queue", minute)
		ts.subscribe("queue", hour)
		expect("queue", 59*time.Second, false)
		expect("queue", time.Minute, true)

		ts.subscribe("news/eu", minute)
		expect("news/eu", 59*time.Second, false)
		expect("news/eu", time.Minute, true)

		// The longest max-age counts, also that of a pattern.
		ts.subscribe("news/#", hour)
		expect("news/eu", time.Minute, false)
		expect("news/eu", time.Hour, true)

		ts.subscribe("news/eu", model.Limits{})
		expect("news/eu", 1000*time.Hour, false)
	})
}
