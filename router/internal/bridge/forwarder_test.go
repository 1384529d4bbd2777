package bridge

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/storage/protocol"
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

func TestG12SiteRefusesAHubTwoReleasesAhead(t *testing.T) {
	hub := &amqp.Open{OfferedCapabilities: []amqp.Symbol{wire.CapabilityForward}, Properties: map[amqp.Symbol]any{
		wire.PropFormation: "hub", wire.PropMinVersion: uint8(protocol.Version + 1), wire.PropMaxVersion: uint8(protocol.Version + 2),
	}}
	if err := new(forwarder).hubOpened(hub); err == nil || !strings.Contains(err.Error(), "upgrade the older node") {
		t.Errorf("got %v, want a refusal with the remedy", err)
	}
}
