//go:build e2e

package auth

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG13ApplicationSeesOnlyItsOwnSubscriptions(t *testing.T) {
	t.Parallel()
	c := sharedCluster.For(t)
	ctx := deadline(t)
	n := c.Nodes[1]
	topic := unique("owned")
	queue := unique("jobs")
	secret := unique("secret")
	user := addUser(t, c, "app", everything(topic, queue))
	other := addUser(t, c, "app", everything(topic, secret))
	create := func(name, address, owner string) admin.Subscription {
		return must(n.API().CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: name, Address: address, Owner: owner}))(t)
	}
	if err := errors.Join(createQueue(connect(t, n, user), queue), createQueue(connect(t, n, other), secret)); err != nil {
		t.Fatal(err)
	}
	own := create(topic, topic, user)
	sameName := create(topic, topic, other)
	hidden := create(secret+"-sub", topic, other)
	hiddenQueue := must(n.API().Subscription(ctx, admin.SubscriptionRef{Name: secret}))(t)
	must(n.API().Publish(ctx, admin.PublishRequest{Address: topic, Text: "hello"}))(t)

	api := apiAs(n, user)
	list := must(api.Subscriptions(ctx, admin.ListSubscriptionsRequest{}))(t)
	if len(list) != 2 || list[0].Name != queue || list[1].ID != own.ID {
		t.Errorf("the list is %+v, want the user's subscription and queue", list)
	}
	if found := must(api.Search(ctx, admin.SearchRequest{}))(t); found.Total > 2 || len(found.Rows) > 2 || found.Backlog.Messages > 1 {
		t.Errorf("the search reveals other subscriptions: %+v", found)
	}
	read := func(ref admin.SubscriptionRef) []error {
		return []error{
			errorOf(api.Subscription(ctx, ref)), errorOf(api.Diagnose(ctx, ref)), errorOf(api.BacklogHistory(ctx, ref)),
			errorOf(api.Peek(ctx, admin.PeekRequest{SubscriptionRef: ref})), errorOf(api.Export(ctx, admin.ExportRequest{SubscriptionRef: ref})),
			errorOf(api.Drops(ctx, admin.DropsRequest{SubscriptionRef: ref})),
			errorOf(api.Redeliver(ctx, admin.RedeliverRequest{SubscriptionRef: ref})),
		}
	}
	for _, name := range []string{topic, queue} {
		if err := errors.Join(read(admin.SubscriptionRef{Name: name})...); err != nil {
			t.Errorf("read %s: %v", name, err)
		}
	}
	// The refusal differs only in the name that was asked for, so it reveals nothing.
	missing := read(admin.SubscriptionRef{Name: "missing"})
	for _, ref := range []admin.SubscriptionRef{
		{Name: hidden.Name}, {Name: topic, Owner: other}, {Name: topic, ID: sameName.ID}, {Name: topic, ID: hidden.ID},
		{Name: secret}, {Name: queue, Owner: admin.QueueOwner, ID: hiddenQueue.ID},
	} {
		for i, err := range read(ref) {
			want := strings.Replace(fmt.Sprint(missing[i]), "missing", ref.Name, 1)
			if !errors.Is(err, admin.ErrForbidden) || err.Error() != want {
				t.Errorf("operation %d on %+v: got %v, want the denial %q", i, ref, err, want)
			}
		}
	}

	v := visit(t, n).post("login", "user", user, "password", password).want(http.StatusOK, "Your subscriptions")
	if strings.Contains(v.body, secret) {
		t.Errorf("the console lists another user's subscriptions:\n%s", v.body)
	}
	v.get("subscription?name="+topic).want(http.StatusOK, "No subscriber is attached")
	v.get("messages?name="+topic).want(http.StatusOK, "hello")
	v.post("subscription?name="+topic, "action", "delete", "confirm", "yes").want(http.StatusForbidden, "requires the role operator")
	v.get("subscription?name="+topic).want(http.StatusOK, "Preview the seek")
	v.post("subscription?name="+topic, "action", "limits", "max-messages", "70", "confirm", "yes").want(http.StatusOK, "The new limits are in force")
	v.post("subscription?name="+topic, "action", "seek", "to", "latest", "confirm", "yes").want(http.StatusOK, "and 1 dropped")
	wantLogged(t, n, "owner action", "user="+user, "/seek", "latest")
	v.get("dead-letters").want(http.StatusOK, "Dead letters")
	v.get("download?seq=1&name="+secret).want(http.StatusForbidden, "has no subscription")
	v.get("connections").want(http.StatusForbidden, "requires the role monitor")

	// Owning a subscription does not replace the permission to receive.
	unreadable := admin.SubscriptionRef{Name: create(unique("unreadable"), unique("elsewhere"), user).Name}
	if _, err := api.Peek(ctx, admin.PeekRequest{SubscriptionRef: unreadable}); !errors.Is(err, admin.ErrForbidden) {
		t.Errorf("peek without the permission to receive: got %v, want a denial", err)
	}
}

func TestG07ApplicationGetsItsSubscriptionsInPages(t *testing.T) {
	t.Parallel()
	n := cluster.Start(t, cluster.Options{Nodes: 1, CA: dir, Users: map[string]string{"alice": password}}).Nodes[0]
	ctx := deadline(t)
	manifest := admin.Manifest{Sections: []string{admin.SectionSubscriptions}}
	for i := range admin.OwnerPageSize + 1 {
		manifest.Subscriptions = append(manifest.Subscriptions, admin.CreateSubscriptionRequest{Name: fmt.Sprint(i), Address: "a", Owner: "alice"})
	}
	if result := must(n.API().Apply(ctx, admin.ApplyRequest{Manifest: manifest}))(t); result.Error != "" {
		t.Fatal(result.Error, result.Problems)
	}
	_, body := request(t, n.API().HTTPClient, "https://"+n.Admin, "GET /v1/subscriptions", "alice")
	var page []admin.Subscription
	if err := json.Unmarshal([]byte(body), &page); err != nil || len(page) != admin.OwnerPageSize {
		t.Errorf("one response has %d subscriptions: %v", len(page), err)
	}
	if all := must(apiAs(n, "alice").Subscriptions(ctx, admin.ListSubscriptionsRequest{}))(t); len(all) != len(manifest.Subscriptions) {
		t.Errorf("the client lists %d of %d subscriptions", len(all), len(manifest.Subscriptions))
	}
}
