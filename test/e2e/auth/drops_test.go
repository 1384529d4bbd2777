//go:build e2e

package auth

import (
	"errors"
	"fmt"
	"net/http"
	"testing"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// dropBodies publishes to the address that a subscription or queue is named after, and drops the messages.
func dropBodies(t *testing.T, n *cluster.Node, name string, bodies ...string) admin.Subscription {
	ctx := deadline(t)
	ref := admin.SubscriptionRef{Name: name}
	for _, body := range bodies {
		must(n.API().Publish(ctx, admin.PublishRequest{Address: name, Text: body}))(t)
	}
	must(n.API().Purge(ctx, admin.PurgeRequest{SubscriptionRef: ref, Keep: true}))(t)
	return must(n.API().Subscription(ctx, ref))(t)
}

func TestG17OwnerRedeliversWithinItsPermissions(t *testing.T) {
	t.Parallel()
	c := sharedCluster.For(t)
	ctx := deadline(t)
	n := c.Nodes[1]
	topic, queue, unreadable := unique("owned"), unique("jobs"), unique("unreadable")
	receiveOnly := admin.CreateRoleRequest{Receive: []string{topic, queue}}
	reader := addUser(t, c, "app", receiveOnly)
	readingOperator := addUser(t, c, "site-operator", receiveOnly, "operator")
	worker := addUser(t, c, "app", everything(queue))
	if err := createQueue(connect(t, n, worker), queue); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{topic, unreadable} {
		must(n.API().CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: name, Address: name, Owner: reader}))(t)
	}
	redeliver := func(user, name string) (admin.Redelivery, error) {
		return apiAs(n, user).RedeliverAll(ctx, admin.RedeliverRequest{Name: name}, nil)
	}
	list := func(name string) (admin.Drops, error) {
		return apiAs(n, reader).Drops(ctx, admin.DropsRequest{Name: name})
	}
	for what, err := range map[string]error{
		"list without receive":                     errorOf(list(unreadable)),
		"redeliver without receive":                errorOf(redeliver(reader, unreadable)),
		"redeliver to a queue without send":        errorOf(redeliver(reader, queue)),
		"redeliver to another user's without send": errorOf(redeliver(readingOperator, topic)),
	} {
		if !errors.Is(err, admin.ErrForbidden) {
			t.Errorf("%s: got %v, want a denial", what, err)
		}
	}
	for user, name := range map[string]string{reader: topic, worker: queue} {
		dropBodies(t, n, name, "hello")
		if drops := must(list(name))(t); drops.Total.Recoverable.Messages != 1 {
			t.Errorf("the drops of %s are %+v, want 1 kept message", name, drops)
		}
		if done := must(redeliver(user, name))(t); done.Redelivered != 1 {
			t.Errorf("redeliver to %s: got %+v, want 1 message", name, done)
		}
		wantLogged(t, n, "owner action", "user="+user, "/redeliver", "messages=1")
	}
}

func TestG17ConsoleLetsAnOwnerBrowseAndRedeliverDrops(t *testing.T) {
	t.Parallel()
	c := sharedCluster.For(t)
	n := c.Nodes[2]
	name := unique("recovered")
	user := addUser(t, c, "app", everything(name))
	create := admin.CreateSubscriptionRequest{Name: name, Address: name, Owner: user}
	create.Limits.MaxMessages = 2
	must(n.API().CreateSubscription(deadline(t), create))(t)
	s := dropBodies(t, n, name, "first body", "second body", "third body")
	kept := must(n.API().Peek(deadline(t), admin.PeekRequest{Name: name, Dropped: true}))(t)
	first := fmt.Sprint(kept.Messages[0].Seq)
	page := "subscription?name=" + name
	dropped := "?dropped=true&name=" + name

	v := visit(t, n).post("login", "user", user, "password", password)
	v.get(page).want(http.StatusOK, "3 recoverable").want(http.StatusOK, `id="redeliver"`)
	v.get("messages"+dropped).want(http.StatusOK, "third body").want(http.StatusOK, "(operator)")
	v.get("messages"+dropped+"&cause=rejected").want(http.StatusOK, "No recoverable drop matches")
	v.get("message"+dropped+"&seq="+first).want(http.StatusOK, "first body")

	v.post("messages"+dropped, "action", "redeliver", "seq", first, "confirm", "yes").want(http.StatusOK, "Redelivered 1 message")
	v.get("messages?name="+name).want(http.StatusOK, "copy of "+first)
	v.post(page, "action", "redeliver", "since", "2h").want(http.StatusOK, "Redeliver 1 message").want(http.StatusOK, "1 message left")
	v.post(page, "action", "redeliver", "confirm", "yes", "through", fmt.Sprint(s.LastSeq))
	v.want(http.StatusConflict, "1 message left").want(http.StatusConflict, "--follow")
}
