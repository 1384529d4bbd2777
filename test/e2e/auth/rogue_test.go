//go:build e2e

package auth

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// rogue is a compromised router with a valid certificate. It runs in the test's process, and enforces nothing.
type rogue struct {
	url      string
	guard    *auth.Guard
	router   *router.Router
	waypoint *waypoint.Waypoint
}

// startRogue connects to member a, as an edge or an interior router, with the certificate of the node certified.
func startRogue(t *testing.T, c *cluster.Cluster, name, certified string, edge bool) *rogue {
	issue(dir, certified)
	set := must(certs.Load(certs.Files{
		Cert: filepath.Join(dir, certified+".crt"), Key: filepath.Join(dir, certified+".key"), CA: filepath.Join(dir, "ca.crt"),
	}))(t)
	return startRogueAt(t, c.Nodes[0], name, set, edge)
}

// startRogueAt is startRogue for any node and certificate.
func startRogueAt(t *testing.T, at *cluster.Node, name string, set *certs.Set, edge bool) *rogue {
	clients, to := must(net.Listen("tcp", "127.0.0.1:0"))(t), at.RouterAddress()
	r := &rogue{url: "amqp://" + clients.Addr().String(), guard: auth.NewGuard(auth.Config{})}
	cfg := router.Config{
		Node: name, Cluster: "test", Clients: clients, Guard: r.guard,
		ClientAddresses: map[string]string{router.SchemeAMQPS: "evil.example:5671"},
		DialNode: func(ctx context.Context, p router.Peer) (net.Conn, error) {
			return (&tls.Dialer{Config: set.NodeClient(at.Name)}).DialContext(ctx, "tcp", p.Address)
		},
		SecureTunnel: func(nc net.Conn, name string, dialed bool) net.Conn {
			if dialed {
				return tls.Client(nc, set.NodeClient(name))
			}
			return tls.Server(nc, set.NodeServer(func() []string { return []string{"*"} }))
		},
	}
	if edge {
		cfg.Edge = &router.Edge{Uplinks: []string{to}, Incarnation: 1, DecodePolicies: func(b []byte) (router.Policies, error) {
			p, err := model.DecodePolicy(b)
			return store.PolicyView{Policy: p}, err
		}}
	} else {
		cfg.Connectors = []router.Connector{{Address: to, Cost: 1}}
	}
	r.router = must(router.New(cfg))(t)
	r.waypoint = must(waypoint.Open(waypoint.Config{
		Incarnation: 1, Edge: edge, Network: r.router.Network(), Guard: r.guard, Fatal: func(_ string, err error) { panic(err) },
	}))(t)
	closeWaypoint := func() { r.waypoint.Close(t.Context()) } // it is done by then: a revoked router cannot commit anything
	if !edge {
		r.router.SetStore(r.waypoint.Store(), closeWaypoint)
	}
	ctx, stop := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- r.router.Run(ctx) }()
	t.Cleanup(func() { stop(); <-done; closeWaypoint() })
	return r
}

// as invents a user with every permission, and logs in.
func (r *rogue) as(t *testing.T, user string) client {
	state := must(auth.Decode(r.guard.State().Encode()))(t)
	state.Users[user] = &auth.User{Password: must(auth.NewVerifier(password))(t), Roles: []string{"administrator"}}
	must(0, r.guard.Update(state.Encode(), true))(t)
	return must(dial(t, r.url, user))(t)
}

// lookupConsumer is the consumer of a lookup, which gets no other calls.
type lookupConsumer struct {
	store.Consumer
	answered chan *amqp.Error
}

func (c lookupConsumer) Attached(store.SubscriptionInfo) { c.answered <- nil }
func (c lookupConsumer) Refused(err *amqp.Error)         { c.answered <- err }

// noRouters implements waypoint.NodeView.
type noRouters struct{}

func (noRouters) Cluster(context.Context) (admin.Cluster, error) {
	return admin.Cluster{}, errors.ErrUnsupported
}
func (noRouters) Brokers(context.Context) (admin.BrokerList, error) { return admin.BrokerList{}, nil }

func (noRouters) Subscriber(context.Context, *admin.Subscription) *admin.ClientInfo { return nil }
func (noRouters) Refusals(context.Context, string) []admin.Refusal                  { return nil }
func (noRouters) CheckNewQueue(string) error                                        { return nil }
func (noRouters) CachedPolicy() (*model.Policy, *time.Time, error)                  { return nil, nil, nil }

func TestG13CompromisedEdgeCannotExceedItsGrant(t *testing.T) { testCompromised(t, true) }

func TestG13CompromisedRouterCannotExceedItsGrant(t *testing.T) { testCompromised(t, false) }

// A compromised router can act as its own users on its own addresses, and no further.
func testCompromised(t *testing.T, edge bool) {
	c := sharedCluster.For(t)
	ctx, member, name := deadline(t), c.Nodes[0], unique("rogue")
	api, bob := member.API(), connect(t, c.Nodes[1], "bob")
	granted, private := unique("site/granted"), unique("private/orders")
	for _, address := range []string{granted, private} {
		for _, owner := range []string{"alice", "bob"} {
			must(api.CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: address, Address: address, Owner: owner}))(t)
		}
		must(0, bob.send(address, text("secret")))(t)
	}
	must(member.Apply(fmt.Sprintf(`routers: [{name: %s, interior: %t, users: [alice], addresses: ["site/#"]}]`, name, !edge), "--yes"))(t)
	r := startRogue(t, c, name, name, edge)
	cluster.Eventually(t, actor.Timeout, func() bool {
		return r.guard.State() != nil && len(r.waypoint.Status().NotReady) == 0 && r.router.PartitionedSince().IsZero()
	}, func() string { return "the router has not joined" })
	if users := r.guard.State().Users; len(users) != 1 || users["alice"] == nil {
		t.Errorf("the router has received %d users, want only alice", len(users))
	}

	t.Log("consume")
	fakeBob, alice := r.as(t, "bob"), must(dial(t, r.url, "alice"))(t)
	wantUnauthorized(t, "another user's subscription", errorOf(fakeBob.receiver(granted, durable(granted))))
	wantUnauthorized(t, "a subscription on another address", errorOf(alice.receiver(private, durable(private))))
	wantUnauthorized(t, "a queue on another address", createQueue(alice, unique("private/queue")))
	receive(t, must(alice.receiver(granted, durable(granted)))(t))

	t.Log("unsubscribe")
	plain := &goamqp.ReceiverOptions{Name: unique("link"), SourceDurability: goamqp.DurabilityUnsettledState,
		SourceExpiryPolicy: goamqp.ExpiryPolicyNever}
	owner := connect(t, member, "alice")
	must(owner.receiver(private, plain))(t)
	wantUnauthorized(t, "replace a subscription on another address", errorOf(alice.receiver(granted, plain)))
	if !edge { // an interior router can skip its own check of a lookup
		removed := make(chan *amqp.Error, 1)
		lookup := store.SubscribeRequest{Owner: "alice", ContainerID: "client", LinkName: plain.Name, Lookup: true}
		owner.Close() // a subscription that is in use cannot be looked up
		var sub store.Subscription
		var refusal *amqp.Error
		cluster.Eventually(t, actor.Timeout, func() bool {
			consumer := lookupConsumer{answered: make(chan *amqp.Error, 1)}
			sub = r.waypoint.Store().Subscribe(lookup, consumer)
			refusal = <-consumer.answered
			return refusal == nil
		}, func() string { return "the lookup is refused: " + refusal.Error() })
		sub.Detach(store.DetachInfo{Closed: true}, func(err *amqp.Error) { removed <- err })
		if err := <-removed; err == nil || err.Condition != amqp.ErrCondUnauthorizedAccess {
			t.Errorf("remove a subscription on another address: got %v, want amqp:unauthorized-access", err)
		}
	}
	must(0, must(alice.receiver(granted, &goamqp.ReceiverOptions{Name: unique("link"), SourceDurability: plain.SourceDurability,
		SourceExpiryPolicy: plain.SourceExpiryPolicy}))(t).Close(ctx))(t) // its own subscription

	t.Log("deduplicate")
	producer := &goamqp.SenderOptions{Properties: map[string]any{"posthouse:producer": "billing"}}
	for _, from := range []client{fakeBob, bob} {
		must(0, must(from.sender(granted, producer))(t).Send(ctx, withProperties(goamqp.MessageProperties{MessageID: "42"}), nil))(t)
	}
	if s := must(api.Subscription(ctx, admin.SubscriptionRef{Name: granted, Owner: "bob"}))(t); s.Enqueued != 3 {
		t.Errorf("%d messages are stored, want 3: bob's was taken for a duplicate of the router's", s.Enqueued)
	}

	t.Log("eavesdrop")
	news, privateNews := unique("site/news"), unique("private/news")
	spy, listener := must(alice.receiver(privateNews, nil))(t), must(alice.receiver(news, nil))(t)
	awaitReceivers(t, c.Nodes[1], news)
	_ = bob.send(privateNews, text("secret")) // it may be released
	must(0, bob.send(news, text("public")))(t)
	if receive(t, listener); spy.Prefetched() != nil {
		t.Error("the router received a message for an address that is not granted to it")
	}

	t.Log("eavesdrop with a pattern")
	tree, privateLeaf := unique("site/tree"), unique("private/leaf")
	spy, listener = must(alice.receiver("private/*", nil))(t), must(alice.receiver(tree+"/*", nil))(t)
	awaitReceivers(t, c.Nodes[1], tree+"/leaf")
	unrouted := must(must(bob.sender(privateLeaf, nil))(t).SendWithReceipt(ctx, text("secret"), nil))(t)
	if _, accepted := must(unrouted.Wait(ctx))(t).(*goamqp.StateAccepted); !accepted {
		t.Error("a pattern beyond the router's grant made a publish fail")
	}
	must(0, bob.send(tree+"/leaf", text("public")))(t)
	if receive(t, listener); spy.Prefetched() != nil {
		t.Error("the router's pattern matched an address that is not granted to it")
	}

	t.Log("publish")
	victim := must(bob.receiver(privateNews, nil))(t)
	cluster.Eventually(t, actor.Timeout, func() bool { return edge || slices.Contains(r.receivers(privateNews), "b") },
		func() string { return "the victim's interest has not arrived" })
	_ = alice.send(privateNews, text("forged")) // the router's own receiver accepts it
	wantLogged(t, member, "access denied", "router="+name, privateNews)
	must(0, connect(t, member, "bob").send(privateNews, text("genuine")))(t)
	if got := receive(t, victim); got != "genuine" {
		t.Errorf("a subscriber received %q", got)
	}
	wantUnauthorized(t, "a stored message on another address", alice.send(private, text("forged")))
	wantUnauthorized(t, "another user's user-id", fakeBob.send(granted, withProperties(goamqp.MessageProperties{UserID: []byte("bob")})))

	t.Log("administer")
	noPolicy := admin.ApplyRequest{Manifest: admin.PolicyManifest(admin.PolicyDocument{})}
	operator, bobs := waypoint.NewAdmin(r.waypoint, noRouters{}), admin.SubscriptionRef{Name: private, Owner: "bob"}
	for what, err := range map[string]error{
		"replace the policy": errorOf(operator.Apply(ctx, new(auth.Permissions), noPolicy)),
		"delete a subscription": errorOf(operator.DeleteSubscription(ctx,
			admin.DeleteSubscriptionRequest{SubscriptionRef: bobs, Now: true})),
		"add a user":     errorOf(operator.CreateUser(ctx, admin.CreateUserRequest{Name: "mallory"})),
		"query a member": errorOf(r.waypoint.CallNode(ctx, "a", "connections", []byte("{}"))),
	} {
		if !errors.Is(err, admin.ErrForbidden) {
			t.Errorf("%s: got %v, want a denial", what, err)
		}
	}
	if !edge {
		r.router.Network().Advertise("$waypoint/meta", 1<<60)
		must(r.waypoint.CallNode(ctx, "a", waypoint.QueryPing, []byte("{}")))(t) // the member has read the advertisement
	}
	if s := must(api.Subscription(ctx, bobs))(t); s.Messages != 1 || s.Enqueued != 1 {
		t.Errorf("bob's subscription has changed: %+v", s)
	}
	must(member.Configure("", "delete", "router", name, "--yes"))(t)
	wantLogged(t, member, "login failed", "router="+name, "has no grant") // it was disconnected, and has tried again
}

// receivers returns the routers at which the rogue knows receivers of an address.
func (r *rogue) receivers(address string) []string {
	nodes, _ := r.router.Receivers(address)
	return nodes
}

// A valid certificate alone admits no router.
func TestG13RoutersNeedTheirOwnGrant(t *testing.T) {
	c := sharedCluster.For(t)
	asEdge := unique("rogue")
	must(c.Nodes[0].Apply("routers: [{name: "+asEdge+"}]", "--yes"))(t)
	for _, x := range []struct {
		name, certified string
		edge            bool
		reason          string
	}{
		{unique("stranger"), "", true, "has no grant"},
		{unique("stranger"), "", false, "has no grant"},
		{asEdge, "", false, "its grant has interior=false"},
		{"edge", unique("stranger"), true, "certificate is valid for"},
		{"b", unique("stranger"), false, "certificate is valid for"},
		{strings.ToUpper(asEdge), asEdge, true, "certificate is valid for"},
		{asEdge + ".", asEdge, true, "certificate is valid for"},
	} {
		if x.certified == "" {
			x.certified = x.name
		}
		r := startRogue(t, c, x.name, x.certified, x.edge)
		wantLogged(t, c.Nodes[0], "login failed", "router="+x.name+" ", x.reason)
		if r.guard.State() != nil {
			t.Errorf("%+v: the router has received users", x)
		}
	}
}
