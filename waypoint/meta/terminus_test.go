package meta

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// A link that has no more than the subscription's name does not decide how long it lives: what was said before stays, and who never said
// anything gets a subscription that lives for ever.
func TestALinkThatSaysNothingEndsNoSubscription(t *testing.T) {
	for _, c := range []struct {
		name  string
		first *pb.Terminus // of who makes it; nothing: the operator
		then  *pb.Terminus // of the link by name
		want  *pb.Terminus
		ends  bool
	}{
		{"made by an operator", &pb.Terminus{}, &pb.Terminus{ExpiryPolicy: "session-end"}, &pb.Terminus{Durable: 2, ExpiryPolicy: "never"}, false},
		{"made by a link", &pb.Terminus{Durable: 1, ExpiryPolicy: "never"}, &pb.Terminus{}, &pb.Terminus{Durable: 1, ExpiryPolicy: "never"}, false},
		{"made by such a link", &pb.Terminus{ExpiryPolicy: "session-end"}, &pb.Terminus{}, &pb.Terminus{Durable: 2, ExpiryPolicy: "never"}, false},
		{"with a timeout", &pb.Terminus{Durable: 2, ExpiryPolicy: "link-detach", Timeout: 60}, &pb.Terminus{}, &pb.Terminus{Durable: 2, ExpiryPolicy: "link-detach", Timeout: 60}, true},
		{"what is said acts", &pb.Terminus{Durable: 2, ExpiryPolicy: "never"}, &pb.Terminus{Durable: 2, Timeout: 60}, &pb.Terminus{Durable: 2, Timeout: 60}, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			inCluster(t, 1, nil, func(t *testing.T, cl *cluster) {
				in := rpc.OpenRequest{Identity: &pb.Identity{Owner: "anna", Name: "billing"}, Address: "orders", Terminus: c.first,
					Router: cl.routers[0].holder.Router, Incarnation: cl.routers[0].holder.Incarnation}
				if c.name == "made by an operator" {
					if _, err := cl.meta.Create(cl.ctx, CreateRequest{Owner: "anna", Name: "billing", Address: "orders"}); err != nil {
						t.Fatal(err)
					}
				} else {
					cl.open(in)
				}
				in.Terminus = c.then
				out := cl.open(in)
				same := func(a, b *pb.Terminus) bool {
					return a.Durable == b.Durable && a.ExpiryPolicy == b.ExpiryPolicy && a.Timeout == b.Timeout
				}
				if !same(out.Terminus, c.want) {
					t.Errorf("attached with %+v, want %+v", out.Terminus, c.want)
				}
				if err := tell(cl.sim, cl.client, rpc.OpLeave, rpc.ReportDetachRequest{Sub: out.Sub, Gen: out.Gen, Event: "connection-close"}); err != nil {
					t.Fatal(err)
				}
				time.Sleep(30 * time.Second)
				if s, ok := cl.machine().Subscription(out.Sub); !ok || s.State != Active || !same(s.Terminus, c.want) {
					t.Errorf("half a minute after the link: %v, %+v", ok, s)
				}
				time.Sleep(40 * time.Second)
				if _, ok := cl.machine().Subscription(out.Sub); ok == c.ends {
					t.Errorf("after 70 s it is there: %v", ok)
				}
			})
		})
	}
}
