package operations

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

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

// metaWithSubscription is a meta that holds the permissions and one subscription, and accepts any edit.
type metaWithSubscription struct {
	access *auth.State
	sub    *pb.SubscriptionInfo
}

func (m metaWithSubscription) CallLeader(_ context.Context, _ uint32, req proto.Message) (proto.Message, error) {
	switch req.(type) {
	case *pb.GetAuthRequest:
		return &pb.AuthUpdate{State: m.access.Encode()}, nil
	case *pb.GetPolicyRequest:
		return &pb.PolicyResponse{Policy: new(model.Policy).Encode()}, nil
	case *pb.ListSubscriptionsRequest:
		return &pb.ListSubscriptionsResponse{Subscriptions: []*pb.SubscriptionInfo{m.sub}}, nil
	}
	return m.sub, nil
}

// The node was cut off during a grant, and has not received it yet.
func TestG11EditChecksTheOwnersCurrentPermissions(t *testing.T) {
	access := auth.NewState()
	access.Roles["reader"] = &auth.Role{Receive: []string{"o.a", "o.b"}}
	access.Users["anna"] = &auth.User{Roles: []string{"reader"}}
	stale := auth.NewGuard(auth.Config{})
	leaders := metaWithSubscription{access, &pb.SubscriptionInfo{Name: "s", Owner: "anna", Address: "o.a"}}
	a := New(Config{Leaders: leaders, Guard: stale}, nil)
	edit := func(address string) error {
		req := admin.EditSubscriptionRequest{Name: "s", Address: &address}
		_, err := a.EditSubscription(t.Context(), stale.User(auth.Anonymous), req)
		return err
	}
	if err := edit("o.b"); err != nil {
		t.Error(err)
	}
	if err := edit("o.c"); !errors.Is(err, admin.ErrConflict) {
		t.Errorf("got %v, want a refusal", err)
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
