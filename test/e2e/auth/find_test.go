//go:build e2e

package auth

import (
	"errors"
	"net/http"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG17OwnerFindsAMessageOnlyInItsOwnSubscriptions(t *testing.T) {
	t.Parallel()
	c := sharedCluster.For(t)
	ctx := deadline(t)
	n := c.Nodes[1]
	topic, queue, own, foreign := unique("orders"), unique("jobs"), unique("own"), unique("foreign")
	receive := admin.CreateRoleRequest{Receive: []string{topic, queue}}
	reader := addUser(t, c, "app", receive)
	nonReader := addUser(t, c, "app", everything(queue))
	if err := createQueue(connect(t, n, nonReader), queue); err != nil {
		t.Fatal(err)
	}
	must(n.API().CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: own, Address: topic, Owner: reader}))(t)
	must(n.API().CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: foreign, Address: topic, Owner: nonReader}))(t)
	publish := func(address string) admin.FindRequest {
		result := must(n.API().Publish(ctx, admin.PublishRequest{Address: address}))(t)
		return admin.FindRequest{Address: address, MessageID: result.MessageID}
	}
	order, job := publish(topic), publish(queue)
	publish(topic)
	must(n.API().Purge(ctx, admin.PurgeRequest{Name: own}))(t)

	wantFound := func(user string, req admin.FindRequest, want ...string) {
		t.Helper()
		var got []string
		for _, f := range must(apiAs(n, user).FindAll(ctx, req, func(admin.Findings) bool { return true }))(t).Findings {
			got = append(got, f.Name+" "+f.State)
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s found %q, want %q", user, got, want)
		}
	}
	wantFound(reader, order, own+" dropped")
	wantFound(reader, job, queue+" waiting")
	wantFound(addUser(t, c, "site-operator", receive, "operator"), order, own+" dropped", foreign+" waiting")
	for _, user := range []string{nonReader, addUser(t, c, "site-operator", admin.CreateRoleRequest{}, "operator")} {
		if _, err := apiAs(n, user).Find(ctx, order); !errors.Is(err, admin.ErrForbidden) {
			t.Errorf("%s may not receive: got %v, want a denial", user, err)
		}
	}
	for user, want := range map[string]int{reader: 1, nonReader: 0} {
		if losses := must(apiAs(n, user).Losses(ctx, admin.LossesRequest{}))(t); len(losses.Rows) != want || len(losses.Causes) != want {
			t.Errorf("%s sees the losses %+v, want %d rows", user, losses, want)
		}
	}
	peek := admin.PeekRequest{Name: foreign, MessageID: order.MessageID}
	if page := must(n.API().Peek(ctx, peek))(t); len(page.Messages) != 1 {
		t.Errorf("a peek by ID got %d messages, want 1", len(page.Messages))
	}

	v := visit(t, n).post("login", "user", reader, "password", password)
	v.get("find").want(http.StatusOK, `name="message-id"`)
	v.get("find?address="+topic).want(http.StatusOK, "both missing")
	v.get("find?address="+topic+"&message-id="+order.MessageID).want(http.StatusOK, "(operator), erased")
	v.get("find?address="+topic+"&message-id=other").want(http.StatusOK, "proves nothing")
}
