package leader

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
	"github.com/posthouse/posthouse/waypoint/model"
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
		for i, want := range []headFields{
			{group: 0xd24ec4f1a98c6e5b}, // XXH64 of "a"
			{delay: shard.Delay{Until: due.UnixMilli()}},
			{}, // its time had come
			{delay: shard.Delay{Millis: 1000}},
		} {
			stored, err := ts.machine.Message(cur.Topic, uint64(i+1))
			m := withoutPayload(&stored)
			if got := (headFields{delay: m.delay, group: m.group}); err != nil || got != want {
				t.Errorf("message %d: got %+v and %v, want %+v", i+1, got, err, want)
			}
		}
	})
}
