//go:build e2e

package auth

import (
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG13EditedSubscriptionNeedsPermissionOnItsRealAddresses(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		ctx, api := deadline(t), c.Nodes[0].API()
		old, added := unique("site/old"), unique("site/added")
		user := addUser(t, c, "site-user", everything(old, added))
		conn := connect(t, n, user)
		firstVersion := durable("s")
		firstVersion.Filters = []goamqp.LinkFilter{goamqp.NewSelectorFilter("v = 1")}
		running := must(conn.receiver(old, firstVersion))(t)

		ref := admin.SubscriptionRef{Name: "s", Owner: user}
		_, err := api.EditSubscription(ctx, admin.EditSubscriptionRequest{SubscriptionRef: ref, AddAddresses: []string{"site/secret"}})
		if !errors.Is(err, admin.ErrConflict) {
			t.Errorf("adding an address that the owner may not receive: %v", err)
		}
		must(api.EditSubscription(ctx, admin.EditSubscriptionRequest{SubscriptionRef: ref, AddAddresses: []string{added}, Selector: new("")}))(t)
		must(0, connect(t, c.Nodes[2], "bob").send(added, text("hello")))(t)
		receive(t, running)
		restarted := must(conn.receiver(old, firstVersion))(t)

		operator := apiAs(c.Nodes[0], addUser(t, c, "operator", everything(old), "operator"))
		_, err = operator.EditSubscription(ctx, admin.EditSubscriptionRequest{SubscriptionRef: ref, RemoveAddresses: []string{added}})
		if !errors.Is(err, admin.ErrForbidden) {
			t.Errorf("removing an address whose backlog the caller may not read: %v", err)
		}

		must(api.UpdateRole(ctx, admin.UpdateRoleRequest{Name: user, Receive: &[]string{old}}))(t)
		for err = nil; err == nil; {
			_, err = restarted.Receive(ctx, nil) // the takeover may have repeated the message
		}
		wantUnauthorized(t, "an attached link", err)
		wantUnauthorized(t, "a new link", errorOf(conn.receiver(old, firstVersion)))
	})
}

func TestG13AttachByNameAloneNeedsPermissionOnTheAddress(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		ctx, api := deadline(t), c.Nodes[0].API()
		orders, other := unique("site/orders"), unique("site/other")
		user := addUser(t, c, "site-user", everything(orders, other))
		must(api.CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: "s", Owner: user, Address: orders}))(t)
		conn := connect(t, n, user)
		running := must(conn.receiver("", durable("s")))(t)
		must(0, connect(t, c.Nodes[2], "bob").send(orders, text("hello")))(t)
		receive(t, running)

		must(api.UpdateRole(ctx, admin.UpdateRoleRequest{Name: user, Receive: &[]string{other}}))(t)
		wantUnauthorized(t, "an attached link", errorOf(running.Receive(ctx, nil)))
		wantUnauthorized(t, "a new link", errorOf(conn.receiver("", durable("s"))))
	})
}

func TestG13RemovingAnAddressDoesNotRevealItsBacklog(t *testing.T) {
	c := sharedCluster.For(t)
	ctx, api := deadline(t), c.Nodes[0].API()
	public, secret := unique("site/public"), unique("site/secret")
	ref := admin.SubscriptionRef{Name: "s", Owner: addUser(t, c, "site-user", everything(public, secret))}
	allow := func(addresses ...string) {
		must(api.UpdateRole(ctx, admin.UpdateRoleRequest{Name: ref.Owner, Receive: &addresses}))(t)
	}
	must(api.CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: ref.Name, Owner: ref.Owner, Address: public + "," + secret}))(t)
	allow(public)
	must(0, connect(t, c.Nodes[2], "bob").send(secret, text("secret")))(t)

	removal := admin.EditSubscriptionRequest{SubscriptionRef: ref, RemoveAddresses: []string{secret}}
	if _, err := api.EditSubscription(ctx, removal); !errors.Is(err, admin.ErrConflict) {
		t.Fatalf("removing an address that the owner may not receive: %v", err)
	}
	allow(public, secret)
	must(api.EditSubscription(ctx, removal))(t)
	allow(public)
	owner := connect(t, c.Nodes[0], ref.Owner)
	wantUnauthorized(t, "the owner, after the revocation", errorOf(owner.receiver(public, durable(ref.Name))))
	outlet := unique("site/outlet")
	operator := apiAs(c.Nodes[0], addUser(t, c, "operator", everything(public, outlet), "operator"))
	if _, err := operator.Peek(ctx, admin.PeekRequest{SubscriptionRef: ref, Selector: "guess = 1"}); !errors.Is(err, admin.ErrForbidden) {
		t.Errorf("peeking at a message of the removed address: %v", err)
	}
	if _, err := operator.Requeue(ctx, admin.RequeueRequest{SubscriptionRef: ref, To: outlet}); !errors.Is(err, admin.ErrForbidden) {
		t.Errorf("moving it to another address: %v", err)
	}
	must(api.Purge(ctx, admin.PurgeRequest{SubscriptionRef: ref}))(t)
	must(operator.Peek(ctx, admin.PeekRequest{SubscriptionRef: ref}))(t)
	must(owner.receiver(public, durable(ref.Name)))(t)
}

func TestG13EditEndsALinkWhoseRouterLacksTheNewAddress(t *testing.T) {
	c := sharedCluster.For(t)
	for _, node := range []string{"edge", "far"} {
		// It is in the namespace site, but outside the grant site/#.
		ungranted := unique("site.other")
		ref := admin.SubscriptionRef{Name: unique("s"), Owner: "alice"}
		running := must(connect(t, c.Named(node), "alice").receiver(unique("site/old"), durable(ref.Name)))(t)
		must(c.Nodes[0].API().EditSubscription(deadline(t), admin.EditSubscriptionRequest{SubscriptionRef: ref, Address: &ungranted}))(t)
		must(0, connect(t, c.Nodes[2], "bob").send(ungranted, text("secret")))(t)
		wantUnauthorized(t, "the link at "+node, errorOf(running.Receive(deadline(t), nil)))
	}
}

func TestG13RemovedAddressNeedsAGrantUntilItsMessagesAreGone(t *testing.T) {
	c := sharedCluster.For(t)
	for _, node := range []string{"edge", "far"} {
		t.Run(node, func(t *testing.T) {
			ctx, api := deadline(t), c.Nodes[0].API()
			granted, ungranted := unique("site/kept"), unique("site.other")
			ref := admin.SubscriptionRef{Name: unique("s"), Owner: "alice"}
			publisher, consumer := connect(t, c.Nodes[2], "bob"), connect(t, c.Named(node), "alice")
			wantRefusal := func(what string) {
				t.Helper()
				_, err := consumer.receiver(granted, durable(ref.Name))
				if err == nil || !strings.Contains(err.Error(), ungranted) {
					t.Fatalf("attaching with %s: got %v, want a refusal that names %s", what, err, ungranted)
				}
				wantUnauthorized(t, what, err)
			}
			skipOldest := func(erase bool) {
				oldest := must(api.Peek(ctx, admin.PeekRequest{SubscriptionRef: ref}))(t).Messages[0]
				must(api.Skip(ctx, admin.SkipRequest{SubscriptionRef: ref, Seq: oldest.Seq, Erase: erase}))(t)
			}
			both := granted + "," + ungranted
			must(api.CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: ref.Name, Owner: ref.Owner, Address: both}))(t)
			must(0, publisher.send(ungranted, text("secret")))(t)
			must(api.EditSubscription(ctx, admin.EditSubscriptionRequest{SubscriptionRef: ref, Address: &granted}))(t)
			wantRefusal("the message in the backlog")
			skipOldest(false)
			wantRefusal("the message kept")
			must(api.Redeliver(ctx, admin.RedeliverRequest{SubscriptionRef: ref}))(t)
			wantRefusal("its redelivered copy")

			must(0, publisher.send(granted, text("public")))(t)
			skipOldest(true)
			options := durable(ref.Name)
			options.Credit = -1
			running := must(consumer.receiver(granted, options))(t)

			// Neither a later copy nor a later edit brings the removed address back.
			skipOldest(false)
			must(api.Redeliver(ctx, admin.RedeliverRequest{SubscriptionRef: ref}))(t)
			must(api.EditSubscription(ctx, admin.EditSubscriptionRequest{SubscriptionRef: ref, Address: new(unique("site/new"))}))(t)
			must(0, running.IssueCredit(1))(t)
			if got := receive(t, running); got != "public" {
				t.Errorf("got %q, want the message of the granted address", got)
			}
		})
	}
}

func TestG16ConsumerKeepsItsDeliveriesWhenItsSubscriptionIsShared(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		ctx, address := deadline(t), unique("site/work")
		ref := admin.SubscriptionRef{Name: unique("s"), Owner: "alice"}
		options := durable(ref.Name)
		options.Credit = -1
		first := must(connect(t, n, "alice").receiver(address, options))(t)
		publisher := connect(t, c.Nodes[2], "bob")
		next := func(r *goamqp.Receiver, body string) {
			t.Helper()
			must(0, publisher.send(address, text(body)))(t)
			must(0, r.IssueCredit(1))(t)
			if got := string(must(r.Receive(ctx, nil))(t).GetData()); got != body {
				t.Fatalf("got %q, want %q", got, body)
			}
		}
		next(first, "held while exclusive")
		must(c.Nodes[0].API().EditSubscription(ctx, admin.EditSubscriptionRequest{SubscriptionRef: ref, Shared: new(true)}))(t)
		next(first, "held while shared")
		second := must(connect(t, n, "alice").receiver(address, options))(t)
		next(second, "for the second copy")
		next(first, "for the first copy")

		must(0, first.Close(ctx))(t)
		must(0, second.IssueCredit(3))(t)
		got := []string{receive(t, second), receive(t, second), receive(t, second)}
		slices.Sort(got)
		if !slices.Equal(got, []string{"for the first copy", "held while exclusive", "held while shared"}) {
			t.Errorf("after the first copy has left, the second gets %q", got)
		}
	})
}

// The edge cannot know that the subscription is shared until its first link has attached.
func TestCopiesThatAttachTogetherAtAnEdgeShareAnEditedSubscription(t *testing.T) {
	c := sharedCluster.For(t)
	ctx, api, address := deadline(t), c.Nodes[0].API(), unique("site/work")
	ref := admin.SubscriptionRef{Name: unique("s"), Owner: "alice"}
	must(api.CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: ref.Name, Owner: ref.Owner, Address: address}))(t)
	must(api.EditSubscription(ctx, admin.EditSubscriptionRequest{SubscriptionRef: ref, Shared: new(true)}))(t)
	conn := connect(t, c.Named("edge"), "alice")
	const copies = 5
	var attaching sync.WaitGroup
	for range copies {
		attaching.Go(func() {
			if _, err := conn.receiver(address, durable(ref.Name)); err != nil {
				t.Error(err)
			}
		})
	}
	attaching.Wait()
	if got := must(api.Subscription(ctx, ref))(t).Consumers; got != copies {
		t.Errorf("%d consumers are attached, want %d", got, copies)
	}
}
