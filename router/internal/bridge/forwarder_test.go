package bridge

import (
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
)

// A new alias causes duplicates, so a message that was merely overtaken must not lead to one.
func TestOnlyAStaleMessageThatTheSourceStillHasShowsARollback(t *testing.T) {
	for stale, want := range map[model.Stamp]bool{
		{Generation: 1, Number: 90}: false, // sent before a seek
		{Generation: 2, Number: 10}: false, // dropped in flight
		{Generation: 2, Number: 11}: true,
	} {
		var f forwarder
		f.observe(&model.Stamp{Generation: 1, Floor: 80})
		f.observe(&model.Stamp{Generation: 2, Floor: 10})
		f.decideStale(&stale)
		if f.hasDiverged() != want {
			t.Errorf("%+v: diverged is %t, want %t", stale, !want, want)
		}
	}
}
