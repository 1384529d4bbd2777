package operations

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// oneRefusal is a NodeView whose routers have a single refusal.
type oneRefusal struct {
	NodeView
	refusal admin.Refusal
}

func (n oneRefusal) Refusals(context.Context, string) []admin.Refusal {
	return []admin.Refusal{n.refusal}
}

func TestG13OwnerSeesTheDetailsOnlyOfItsOwnRefusals(t *testing.T) {
	state := auth.NewState()
	state.Version = 1
	state.Roles["reader"] = &auth.Role{Receive: []string{"orders"}}
	state.Users["alice"] = &auth.User{Roles: []string{"reader"}}
	guard := auth.NewGuard(auth.Config{Required: true})
	if err := guard.Update(state.Encode(), true); err != nil {
		t.Fatal(err)
	}
	now := time.Now()
	for _, c := range []struct {
		name, publisher, address string
		last                     time.Time
		wantReason, wantDetails  bool
	}{
		{"her own message", "alice", "orders", now, true, true},
		{"another user's message", "bob", "orders", now, true, false},
		{"an address that she may not receive from", "bob", "salaries", now, false, false},
		{"before the subscription existed", "alice", "orders", now.Add(-time.Hour), false, false},
	} {
		source := admin.UnroutedSource{User: c.publisher, ContainerID: "secret", Messages: 1, Last: c.last}
		a := &Admin{nodes: oneRefusal{refusal: admin.Refusal{UnroutedSource: source, Address: c.address, Error: "secret"}}}
		s := admin.Subscription{Address: "#", State: "active", Created: now.Add(-time.Minute)}
		explainRefusals(&s, a.OwnedBy(guard.User("alice")).refusals(t.Context(), s.Address))

		text := diagnosisText(&s, nil)
		hasDetails := strings.Contains(text, "secret") || strings.Contains(text, c.publisher)
		if strings.Contains(text, "refused") != c.wantReason || hasDetails != c.wantDetails {
			t.Errorf("%s: got %q, want a refusal: %t, with details: %t", c.name, text, c.wantReason, c.wantDetails)
		}
	}
}
