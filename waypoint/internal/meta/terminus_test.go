package meta

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// A link that only names its subscription leaves the terminus unchanged. If it creates the subscription, that never
// expires.
func TestLinkWithoutLifetimeKeepsTheTerminus(t *testing.T) {
	for _, c := range []struct {
		name  string
		first *pb.Terminus // of the link that creates it
		then  *pb.Terminus // of the link that attaches by name
		want  *pb.Terminus
		ends  bool
	}{
		{"created by an operator", &pb.Terminus{}, &pb.Terminus{ExpiryPolicy: "session-end"}, &pb.Terminus{Durable: 2, ExpiryPolicy: "never"}, false},
		{"created by a link", &pb.Terminus{Durable: 1, ExpiryPolicy: "never"}, &pb.Terminus{}, &pb.Terminus{Durable: 1, ExpiryPolicy: "never"}, false},
		{"created by a link without a lifetime", &pb.Terminus{ExpiryPolicy: "session-end"}, &pb.Terminus{}, &pb.Terminus{Durable: 2, ExpiryPolicy: "never"}, false},
		{"with a timeout", &pb.Terminus{Durable: 2, ExpiryPolicy: "link-detach", Timeout: 60}, &pb.Terminus{}, &pb.Terminus{Durable: 2, ExpiryPolicy: "link-detach", Timeout: 60}, true},
		{"an explicit lifetime applies", &pb.Terminus{Durable: 2, ExpiryPolicy: "never"}, &pb.Terminus{Durable: 2, Timeout: 60}, &pb.Terminus{Durable: 2, Timeout: 60}, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			inCluster(t, 1, nil, func(t *testing.T, cl *cluster) {
				in := &pb.OpenRequest{Identity: &pb.Identity{Owner: "anna", Name: "billing"}, Address: "orders", Terminus: c.first,
					Router: cl.routers[0].id.Router, Incarnation: cl.routers[0].id.Incarnation}
				if c.name == "created by an operator" {
					if _, err := cl.meta.Create(cl.ctx, &pb.CreateSubscriptionRequest{Owner: "anna", Name: "billing", Address: "orders"}); err != nil {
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
					t.Errorf("got terminus %+v, want %+v", out.Terminus, c.want)
				}
				if err := send(cl.sim, cl.client, &pb.ReportDetachRequest{Sub: out.Sub, Gen: out.Gen, Event: "connection-close"}); err != nil {
					t.Fatal(err)
				}
				time.Sleep(30 * time.Second)
				if s, ok := cl.machine().Subscription(out.Sub); !ok || s.State != Active || !same(s.Terminus, c.want) {
					t.Errorf("30 s after the detach: exists %v, %+v", ok, s)
				}
				time.Sleep(40 * time.Second)
				if _, ok := cl.machine().Subscription(out.Sub); ok == c.ends {
					t.Errorf("70 s after the detach: exists %v", ok)
				}
			})
		})
	}
}
