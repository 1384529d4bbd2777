package store

import (
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
)

func TestG19OnlyADeclaredTopicAcceptsDurableMessagesForNoOne(t *testing.T) {
	rules := []model.Rule{
		{Pattern: "typed", Type: model.Topic},
		{Pattern: "multicast", Distribution: model.Multicast},
		{Pattern: "accepting", Unrouted: model.UnroutedAccept},
		{Pattern: "releasing", Type: model.Topic, Unrouted: model.UnroutedRelease},
		{Pattern: "other", AllowReject: true},
	}
	for _, c := range []struct {
		defaults   model.Rule
		undeclared Unrouted
		exchange   Unrouted
	}{
		{model.Rule{}, UnroutedRejectDurable, UnroutedRelease},
		{model.Rule{Distribution: model.Multicast}, UnroutedRejectDurable, UnroutedRelease},
		{model.Rule{Unrouted: model.UnroutedAccept}, UnroutedAccept, UnroutedAccept},
	} {
		p := PolicyView{&model.Policy{Default: c.defaults, Rules: rules}}
		p.Prepare()
		for address, want := range map[string]Unrouted{
			"typed": UnroutedAccept, "multicast": UnroutedAccept, "accepting": UnroutedAccept, "releasing": UnroutedRelease,
			"other": c.undeclared, "unknown": c.undeclared, "exchanges/logs/key": c.exchange,
		} {
			if got := p.Unrouted(address); got != want {
				t.Errorf("%s with the default rule %+v: got %d, want %d", address, c.defaults, got, want)
			}
		}
	}
}
