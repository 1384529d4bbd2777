package meta

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

func sharedRequest(c *cluster, address string) *pb.OpenRequest {
	in := attachRequest("l", address, c.routers[0])
	in.Identity.Shared = true
	return in
}

// setLink sets the router at which the shard has a link to a subscription, or "" for none.
func (s *simShards) setLink(id uint64, router string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.links = map[uint64]string{id: router}
}

// afterFence runs f between the shard's next fence and its response.
func (s *simShards) afterFence(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.onFence = f
}

// A link that attaches after the shard has found a subscription unused keeps it from being removed, replaced or expired.
func TestG02AttachWinsAgainstRemovalAsUnused(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		id := c.open(sharedRequest(c, "a")).Sub
		attachMeanwhile := func() {
			c.shards.setLink(id, "")
			c.shards.afterFence(func() {
				c.open(sharedRequest(c, "a"))
				c.shards.setLink(id, "r")
			})
		}
		attachMeanwhile()
		wantRefused(t, send(c.sim, c.client, &pb.RemoveRequest{Sub: id, Owner: "anna"}), amqp.ErrCondResourceLocked, "in use")

		attachMeanwhile()
		other := sharedRequest(c, "a")
		other.Selector = "x = 1"
		other.MayDisplace = attachID(id, 2)
		wantRefused(t, send(c.sim, c.client, other), amqp.ErrCondPreconditionFailed, "in use")

		expiring := sharedRequest(c, "a")
		expiring.Limits = model.Limits{ExpiresAfterMS: 1}.Encode()
		c.open(expiring)
		attachMeanwhile()
		time.Sleep(time.Minute)
		if s, _ := c.machine().Subscription(id); s.State != Active || s.Gen != 5 {
			t.Errorf("unexpected subscription %+v", s)
		}
	})
}

func TestSharedSubscriptionExpiresAfterItsLastLink(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		in := sharedRequest(c, "a")
		in.Terminus = &pb.Terminus{Durable: 2, ExpiryPolicy: "link-detach", Timeout: 60}
		id := c.open(in).Sub
		for _, router := range []string{"r", "r", "", "r", ""} { // a router may bring its link back without asking meta
			c.shards.setLink(id, router)
			time.Sleep(55 * time.Second)
			if s, _ := c.machine().Subscription(id); s.State != Active || (s.DetachedAt == 0) != (router != "") {
				t.Fatalf("with a link at %q: unexpected subscription %+v", router, s)
			}
		}
		time.Sleep(10 * time.Second)
		if s, ok := c.machine().Subscription(id); ok {
			t.Errorf("it has not expired: %+v", s)
		}
	})
}

// The displayed name of a container's subscription does not silently create a second one, except for JMS.
func TestDisplayedNameIsTaken(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		c.open(sharedRequest(c, "a"))
		twin := sharedRequest(c, "a")
		twin.Identity.Name = "c/l"
		wantRefused(t, send(c.sim, c.client, twin), amqp.ErrCondPreconditionFailed, `belongs to the container-id (client ID) "c"`)
		twin.Identity.NamedByLink = true
		c.open(twin)
		set := &pb.SetLimitsRequest{Ref: &pb.SubscriptionRef{Name: "c/l", Owner: "anna"}}
		wantRefused(t, send(c.sim, c.client, set), amqp.ErrCondPreconditionFailed, "select one with --id")
	})
}

// A JMS client finds the subscription that an operator has created under its displayed name, also to unsubscribe.
func TestG02OperatorCreatesTheSubscriptionOfAContainer(t *testing.T) {
	for name, shared := range map[string]bool{"exclusive": false, "shared": true} {
		t.Run(name, func(t *testing.T) {
			inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
				created, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: "anna", Name: "c/l", Address: "a", Shared: shared})
				if err != nil {
					t.Fatal(err)
				}
				link := attachRequest("l", "a", c.routers[0])
				link.Identity.Shared = shared
				found, err := callMeta[*pb.LookupResponse](c.sim, c.client, &pb.LookupRequest{Identity: link.Identity})
				if err != nil || found.Sub != created.Id {
					t.Errorf("the lookup got %v, %v, want subscription %d", found, err, created.Id)
				}
				if opened := c.open(link); opened.Sub != created.Id || !opened.KeepOnClose {
					t.Errorf("the link got %v, want subscription %d, kept on close", opened, created.Id)
				}
				link.Selector = "x = 1"
				wantRefused(t, send(c.sim, c.client, link), amqp.ErrCondPreconditionFailed, "has the selector")
			})
		})
	}
}

// A shared JMS consumer without a client ID replaces what JMS has created, but not another application's ADDRESS::NAME.
func TestJMSReplacesOnlyWhatALinkNameHasNamed(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		request := func(name, address string, jms bool) *pb.OpenRequest {
			in := sharedRequest(c, address)
			in.Identity.Name = name
			in.Identity.NamedByLink = jms
			in.MayReplace = "a"
			return in
		}
		c.open(request("artemis", "a", false))
		wantRefused(t, send(c.sim, c.client, request("artemis", "b", true)), amqp.ErrCondPreconditionFailed, `has the address "a"`)

		first := c.open(request("jms", "a", true))
		if second := c.open(request("jms", "b", true)); second.Sub == first.Sub || second.KeepOnClose {
			t.Errorf("got %v, want a replacement that closing removes", second)
		}
	})
}
