package operations

import (
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

func TestEditRefusals(t *testing.T) {
	policy := &model.Policy{
		Rules:       []model.Rule{{Pattern: "o.b", Defaults: model.Limits{LastValue: model.On}}},
		BrokerRules: []model.BrokerRule{{Name: "r", Address: "o.a", Owner: "anna", Subscription: "feed"}},
	}
	policy.Prepare()
	for want, s := range map[string]*pb.SubscriptionInfo{
		"is a queue":                {Name: "s", Queue: true},
		"is not durable":            {Name: "s", Volatile: true},
		"feeds the broker rule":     {Name: "feed", Owner: "anna"},
		"a forwarding rule":         {Name: "s", Stats: &pb.CursorStats{Forwarded: true}},
		"too many earlier":          {Name: "s", Stats: &pb.CursorStats{StoredAddresses: strings.Repeat("o.x,", 1000)}},
		"last-value from off to on": {Name: "s"},
	} {
		s.Address = "o.a"
		if err := editTo(s, "o.b", "", false).check(policy, model.Limits{}); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestEditWarnsOfReadableBacklogAndMissingGrant(t *testing.T) {
	access := &auth.State{Routers: map[string]*auth.Grant{
		"narrow":        {Users: []string{"anna"}, Addresses: []string{"o.a"}},
		"wide":          {Users: []string{"anna"}, Addresses: []string{"o.#"}},
		"other-user":    {Users: []string{"bob"}, Addresses: []string{"o.a"}},
		"other-address": {Users: []string{"anna"}, Addresses: []string{"x"}},
	}}
	got := editTo(&pb.SubscriptionInfo{Owner: "anna", Address: "o.a"}, "o.b", "", false).warnings(new(model.Policy), access)
	if len(got) != 2 || !strings.Contains(got[0], `"o.a" stay readable`) || !strings.Contains(got[1], "router narrow") {
		t.Errorf("got %q", got)
	}
}

func TestApplySharesEarlyOnlyForPriorityDelivery(t *testing.T) {
	for _, test := range []struct {
		address     string
		priority    uint64
		early, late int
	}{{"o.a", 0, 0, 1}, {"o.b", 0, 0, 1}, {"o.a", model.On, 1, 0}, {"o.b", model.On, 1, 1}} {
		b := &backlogPlan{plan: &plan{policy: new(model.Policy), access: new(auth.State)}}
		e := editTo(&pb.SubscriptionInfo{Address: "o.a"}, test.address, "", true)
		b.scheduleEdit(e, model.Limits{PriorityDelivery: test.priority}, new(admin.Change))
		if early, late := len(b.stages[stageHold]), len(b.stages[stageEdit]); early != test.early || late != test.late {
			t.Errorf("%+v: got %d early and %d late steps", test, early, late)
		}
	}
}
