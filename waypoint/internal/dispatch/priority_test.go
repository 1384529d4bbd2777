package dispatch

import (
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

func TestG15ShedForgetsUrgentMessagesAheadOfTheScan(t *testing.T) {
	w := newWorld(t, false, model.Limits{MaxInFlight: 10, PriorityDelivery: model.On})
	w.publish("", "", 0, 0)
	w.publish("", "", 0, 0)
	for range 100 {
		w.publish("", "", 500, 0).Priority = shard.MaxPriority
	}
	c := w.join("c", "", 1)
	w.stepUntilIdle(w.step)
	w.cursor.Shed(99*entryBytes, 1000)
	if n := w.cursor.Len(); n != 2 {
		t.Fatalf("%d entries are left, want the delivery and the first urgent message", n)
	}

	w.Now += 500
	w.commit()
	w.log = []string{}
	w.setCredit(c, 3, false)
	w.stepUntilIdle(w.step)
	if want := []string{"c gets 3", "c gets 4", "c gets 5"}; !slices.Equal(w.log, want) {
		t.Errorf("got %q, want %q", w.log, want)
	}
}
