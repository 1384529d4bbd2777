//go:build e2e

package auth

import (
	"bytes"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestConsoleCreatesRepairsDeletesAndRestoresASubscription(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{
		Nodes: 1, CA: dir, Users: map[string]string{"alice": password}, Env: map[string]string{"POSTHOUSE_LIMITS_UNDELETE": "10m"},
	})
	n := c.Nodes[0]
	name := unique("managed")
	page := "subscription?name=" + name
	v := visit(t, n).logIn(addUser(t, c, "site-operator", everything(name), "operator"))

	form := []string{"action", "create", "name", name, "address", name, "owner", "alice", "max-messages", "7"}
	v.post("new-subscription", append(form, "max-age", "soon")...).want(http.StatusBadRequest, "max-age: ")
	v.post("new-subscription", form...).want(http.StatusOK, "Created "+name)
	v.post("new-subscription", form...).want(http.StatusConflict, "already has a subscription")
	s := must(n.API().Subscription(deadline(t), admin.SubscriptionRef{Name: name}))(t)
	if s.Owner != "alice" || s.Limits.MaxMessages != 7 {
		t.Errorf("created %+v", s)
	}
	v.post("publish", "action", "publish", "address", name).want(http.StatusOK, "was accepted")

	v.post(page, "action", "pause").want(http.StatusOK, `<button name="action" value="resume">Resume</button>`)
	if strings.Contains(v.body, "posthouse subscription") {
		t.Errorf("the diagnosis names a command:\n%s", v.body)
	}

	edit := []string{"action", "edit", "new-selector", "v = 2", "share", "on"}
	v.post(page, edit...).want(http.StatusOK, "cannot be undone")
	v.post(page, append(edit, "confirm", "yes")...).want(http.StatusOK, "Remove the current selector")
	v.post(page, edit...).want(http.StatusBadRequest, "Nothing to change")

	v.post(page, "action", "delete").want(http.StatusOK, "Deletes a backlog of 1 message")
	v.post(page, "action", "delete", "confirm", "yes").want(http.StatusOK, "Deleted "+name)
	v.get(page).want(http.StatusNotFound, "no subscription")
	v.get("deleted").want(http.StatusOK, name)
	v.post("deleted", "action", "restore", "name", name, "id", fmt.Sprint(s.ID)).want(http.StatusOK, "with 1 message")
}

func TestConsoleAsksAgainIfAQueueHasFilledSinceTheQuestion(t *testing.T) {
	t.Parallel()
	c := sharedCluster.For(t)
	n := c.Nodes[2]
	queue := unique("filling")
	page := "subscription?name=" + queue
	user := addUser(t, c, "site-operator", everything(queue), "operator")
	if err := createQueue(connect(t, n, user), queue); err != nil {
		t.Fatal(err)
	}
	v := visit(t, n).logIn(user)
	v.post(page, "action", "delete").want(http.StatusOK, "Deletes a backlog of 0 messages")
	v.post("publish", "action", "publish", "address", queue).want(http.StatusOK, "was accepted")
	v.post(page, "action", "delete", "confirm", "yes", "drops", "0").want(http.StatusOK, "has changed since the preview")
	v.want(http.StatusOK, `name="now" value="true"`)
	v.post(page, "action", "delete", "confirm", "yes", "drops", "1", "now", "true").want(http.StatusOK, "Deleted "+queue)
}

func TestConsoleSearchesABacklogAndDownloadsAWholeMessage(t *testing.T) {
	t.Parallel()
	c := sharedCluster.For(t)
	ctx := deadline(t)
	n := c.Nodes[2]
	ref := admin.SubscriptionRef{Name: unique("searched")}
	user := addUser(t, c, "site-operator", everything(ref.Name), "operator")
	sender := must(connect(t, n, user).sender(ref.Name, nil))(t)
	must(n.API().CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: ref.Name, Address: ref.Name, Owner: "alice"}))(t)
	publish := func(kind string, body []byte) (page string) {
		m := &goamqp.Message{Data: [][]byte{body}, ApplicationProperties: map[string]any{"kind": kind}}
		if err := sender.Send(ctx, m, nil); err != nil {
			t.Fatal(err)
		}
		return fmt.Sprintf("?name=%s&seq=%d", ref.Name, must(n.API().Subscription(ctx, ref))(t).LastSeq)
	}
	for range 300 { // more than one request searches
		must(sender.SendWithReceipt(ctx, goamqp.NewMessage(make([]byte, 60<<10)), nil))(t)
	}
	order := publish("order", []byte(`{"id":4711}`))
	image := bytes.Repeat([]byte("\x00\xff<html>7"), 400_000)
	large := publish("image", image)

	first := must(n.API().Peek(ctx, admin.PeekRequest{SubscriptionRef: ref, Selector: "kind = 'order'"}))(t)
	if len(first.Messages) != 0 || first.Next == 0 {
		t.Errorf("one request has searched %d messages, and did not stop at its bound", first.Searched)
	}
	v := visit(t, n).logIn(user)
	search := "messages?name=" + ref.Name + "&selector="
	v.get(search+url.QueryEscape("kind IS NOT NULL")).want(http.StatusOK, "Searched 302 messages, and found 2.")
	v.get(search+url.QueryEscape("kind = ")).want(http.StatusOK, `role="alert"`)

	v.get("message"+order).want(http.StatusOK, "{\n  &#34;id&#34;: 4711\n}")
	v.get("message"+large).want(http.StatusOK, "00000000  00 ff 3c").want(http.StatusOK, "too large for this page")
	v.get("download" + large)
	if v.body != string(image) || v.response.Header.Get("Content-Type") != "application/octet-stream" {
		t.Errorf("downloaded %d of %d bytes, with %v", len(v.body), len(image), v.response.Header)
	}
	var whole goamqp.Message
	if err := whole.UnmarshalBinary([]byte(v.get("download" + large + "&encoded=true").body)); err != nil || !bytes.Equal(whole.GetData(), image) {
		t.Errorf("the encoded message has %d of %d bytes: %v", len(whole.GetData()), len(image), err)
	}
	v.get("download"+large+"000").want(http.StatusNotFound, "is not in the backlog")
}
