package leader

import (
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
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
			rogue.attach(attachment{sub: sub, gen: 1000, credit: 10})
			got := rogue.receive()
			if strings.Contains(got, "secret") != x.allowed ||
				(!x.allowed && (!strings.Contains(got, string(amqp.ErrCondUnauthorizedAccess)) || ts.cursor(sub).Gen != 0)) {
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

// A revoked permission resets the router's session, which can overtake the outcomes of the link that it ends.
func TestG04RefusedLinkInterruptsItsDeliveries(t *testing.T) {
	for _, leader := range []string{"the same leader", "a new leader", "a leader that fails before it commits"} {
		t.Run(leader, func(t *testing.T) {
			guard := auth.NewGuard(auth.Config{Node: "a", Members: []string{"a"}})
			grantToRouter(t, guard, "jobs")
			withShard(t, func(c *Config) { c.Guard = guard }, func(t *testing.T, ts *testShard) {
				sub := ts.subscribeShared("jobs", model.Limits{})
				member, router := ts.connect("a", 1), ts.connect("r", 1)
				member.publish("jobs", "job")
				router.attach(attachment{sub: sub, gen: 1, credit: 1})
				router.send(&pb.ReattachDone{})
				held := router.deliveries()
				if len(held) != 1 {
					t.Fatalf("the router has got %d deliveries, want 1", len(held))
				}

				grantToRouter(t, guard, "other")
				if leader == "a new leader" {
					ts.restart()
					member = ts.reconnect(member)
				}
				// Like a real router, this one reports the link and its delivery until a leader has ended the link.
				hasEnded := false
				reattach := func() {
					if !hasEnded {
						router.attach(attachment{sub: sub, gen: 1, credit: 0}, unackedOf(held...)...)
					}
					router.send(&pb.ReattachDone{})
					hasEnded = hasEnded || slices.ContainsFunc(router.messages(), isLinkEnded)
				}
				router = ts.reconnect(router)
				if leader == "a leader that fails before it commits" {
					ts.raft.set(func(f *fakeRaft) { f.hold = true })
					reattach()
					ts.raft.drop(raft.ErrNotLeader)
					ts.restart()
					member, router = ts.reconnect(member), ts.reconnect(router)
				}
				reattach()
				if !hasEnded {
					t.Error("the leader has not ended the refused link")
				}

				member.attach(attachment{sub: sub, gen: 2, credit: 1})
				member.send(&pb.ReattachDone{})
				if again := member.deliveries(); len(again) != 1 || again[0].Attempts+again[0].Interrupted == 0 {
					t.Errorf("got the deliveries %+v, want one with a higher count", again)
				}
			})
		})
	}
}

// A router that has lost its permission stays a holder until it has finished reattaching. It must not be able to stop dispatch and
// raise the counts again and again.
func TestG15RefusedAttachesInterruptOnlyOnce(t *testing.T) {
	guard := auth.NewGuard(auth.Config{Node: "a", Members: []string{"a"}})
	grantToRouter(t, guard, "jobs")
	withShard(t, func(c *Config) { c.Guard = guard }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		member, router := ts.connect("a", 1), ts.connect("r", 1)
		member.publish("jobs", "job")
		router.attach(attachment{sub: sub, gen: 1, credit: 1})
		router.send(&pb.ReattachDone{})
		held := router.deliveries()

		grantToRouter(t, guard, "other")
		ts.restart()
		router = ts.reconnect(router)
		for gen := uint64(1); gen <= 3; gen++ {
			router.attach(attachment{sub: sub, gen: gen}, unackedOf(held...)...)
			if !slices.ContainsFunc(router.messages(), isLinkEnded) {
				t.Errorf("the leader has not ended link %d", gen)
			}
		}
		interruptions := 0
		for _, command := range ts.raft.all() {
			interruptions += len(command.Interrupt)
		}
		if interruptions != 1 {
			t.Errorf("got %d interruptions, want 1", interruptions)
		}
	})
}

// grantToRouter allows the router r to use only the given address.
func grantToRouter(t *testing.T, guard *auth.Guard, address string) {
	state := auth.NewState()
	state.Routers["r"] = &auth.Grant{Interior: true, Addresses: []string{address}}
	if err := guard.Update(state.Encode(), true); err != nil {
		t.Error(err)
	}
}

func isLinkEnded(m rpc.Message) bool {
	_, ok := m.(*pb.LinkEnded)
	return ok
}
