package leader

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/auth"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/cond"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A restricted router that bypasses meta and guesses a subscription's ID cannot attach to it, or displace its link. Nor
// can it upload to another address, publish there in a transaction, or prepare another router's transaction.
func TestG13RestrictedRouterCannotAttachByID(t *testing.T) {
	state, guard := auth.NewState(), auth.NewGuard(auth.Config{Node: "a", Members: []string{"a"}})
	state.Users["alice"], state.Users["bob"] = &auth.User{Roles: []string{"administrator"}}, &auth.User{Roles: []string{"administrator"}}
	state.Routers["rogue"] = &auth.Grant{Interior: true, Users: []string{"alice"}, Addresses: []string{"site/#"}}
	if err := guard.Update(state.Encode(), false); err != nil {
		t.Fatal(err)
	}
	withShard(t, func(c *Config) { c.Guard, c.ShardCount = guard, 2 }, func(t *testing.T, ts *testShard) {
		member, rogue := ts.connect("a", 1), ts.connect("rogue", 1)
		for i, x := range []struct {
			owner, address string
			allowed        bool
		}{{"alice", "site/1", true}, {"bob", "site/2", false}, {"alice", "private", false}, {auth.QueueOwner, "jobs", false}} {
			sub := uint64(i + 1)
			ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{{Sub: sub, Address: x.address, Owner: x.owner}}}, nil)
			member.publish(x.address, "secret")
			rogue.attach(sub, 1000, 10)
			got := rogue.receive()
			if strings.Contains(got, "secret") != x.allowed ||
				(!x.allowed && (!strings.Contains(got, cond.Unauthorized) || ts.cursor(sub).Gen != 0)) {
				t.Errorf("%+v: the router received %q", x, got)
			}
		}
		rogue.send(&rpc.UploadPart{Upload: 1, Address: "private", Payload: []byte("part")})
		got := rogue.receive()
		if uploads, _ := ts.machine.UploadUsage(); uploads != 0 || !strings.Contains(got, "refused") {
			t.Errorf("an upload to an address that is not granted: %d stored, and the router received %q", uploads, got)
		}

		rogue.commit(part(nil, "not granted"), model.ReasonUnauthorized)
		forged := part(nil)
		forged.Id = &pb.TransactionID{Router: "a", Decider: 2, Stream: 1, Number: 1}
		rogue.commit(forged, model.ReasonTransactionTimeout)
	})
}
