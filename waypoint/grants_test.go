package waypoint

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Every message of the protocol is tried as a request from a member, an interior router, an edge and a stranger.
func TestG13RestrictedRoutersMayRequestOnlyWhatIsGranted(t *testing.T) {
	state, guard := auth.NewState(), auth.NewGuard(auth.Config{Node: "a", Members: []string{"a", "b"}})
	state.Roles["all"] = &auth.Role{Receive: []string{"#"}}
	state.Users["alice"], state.Users["bob"] = &auth.User{Roles: []string{"all"}}, &auth.User{Roles: []string{"all"}}
	state.Routers["r"] = &auth.Grant{Interior: true, Users: []string{"alice"}, Addresses: []string{"site/#"}}
	state.Routers["edge"] = &auth.Grant{Users: []string{"*"}, Addresses: []string{"#"}}
	if err := guard.Update(state.Encode(), false); err != nil {
		t.Fatal(err)
	}
	w := &Waypoint{cfg: Config{Guard: guard}}
	protoregistry.GlobalTypes.RangeMessages(func(mt protoreflect.MessageType) bool {
		m := mt.New().Interface()
		for from, allowed := range map[string]bool{"b": true, "r": false, "edge": false, "stranger": false} {
			if err := w.authorize(from, m); (err == nil) != allowed {
				t.Errorf("an empty %s from %s: %v", mt.Descriptor().Name(), from, err)
			}
		}
		return true
	})

	alice, bob := &pb.Identity{Owner: "alice"}, &pb.Identity{Owner: "bob"}
	open := &pb.OpenRequest{Router: "r", Identity: alice, Address: "site/x"}
	for _, x := range []struct {
		from    string
		request proto.Message
		allowed bool
	}{
		{"r", &pb.Hello{Router: "r"}, true},
		{"r", open, true},
		{"r", &pb.LookupRequest{Identity: alice}, true},
		{"r", &pb.FinishTransactionRequest{Id: &pb.TransactionID{Router: "r"}}, true},
		{"edge", &pb.ReportLossRequest{Router: "edge"}, true},
		{"edge", &pb.NodeQueryRequest{Op: QueryPing}, true},
		{"edge", &pb.RefreshKeysRequest{Issuers: []string{"corp"}}, true},
		{"r", &pb.RefreshKeysRequest{Issuers: []string{"corp"}}, true},
		{"stranger", &pb.RefreshKeysRequest{Issuers: []string{"corp"}}, false},
		{"edge", &pb.GetKeyFetchesRequest{}, false},

		{"r", &pb.Hello{Router: "b"}, false},
		{"r", &pb.WithdrawRequest{Router: "b"}, false},
		{"r", &pb.FinishTransactionRequest{Id: &pb.TransactionID{Router: "b"}}, false},
		{"r", &pb.ResolveTransactionRequest{Id: &pb.TransactionID{Router: "r"}}, false},
		{"r", &pb.OpenRequest{Router: "r", Identity: bob, Address: "site/x"}, false},
		{"r", &pb.OpenRequest{Router: "r", Identity: alice, Address: "x"}, false},
		{"r", &pb.OpenRequest{Router: "r", Identity: alice}, true},
		{"r", &pb.OpenRequest{Router: "r", Identity: alice, MayReplace: "x"}, false},
		{"r", &pb.OpenRequest{Router: "r", Identity: alice, Address: "site/x", MayReplace: "x"}, false},
		{"r", &pb.LookupRequest{Identity: bob}, false},
		{"r", &pb.RemoveRequest{Owner: "bob"}, false},
		{"r", &pb.RemoveRequest{Owner: auth.QueueOwner}, false},
		{"edge", &pb.Hello{Router: "edge"}, false},
		{"edge", &pb.RemoveRequest{Owner: "alice"}, false},
	} {
		if err := w.authorize(x.from, x.request); (err == nil) != x.allowed ||
			(err != nil && strings.Contains(err.Description, "this node is not a member")) { // denied for the wrong reason
			t.Errorf("%T{%v} from %s: %v", x.request, x.request, x.from, err)
		}
	}
	if !open.NoCreate {
		t.Error("a router can create a subscription for a user without the create permission")
	}
}
