//go:build e2e

package auth

import (
	"errors"
	"slices"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// relayToQueue sends a message as a JMS producer on an anonymous link does.
func relayToQueue(c client, address string) error {
	m := withProperties(goamqp.MessageProperties{To: &address})
	m.Annotations = goamqp.Annotations{"x-opt-jms-dest": int8(0)}
	return c.send("", m)
}

func wantErrorWith(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v, want an error with %q", err, text)
	}
}

// changePolicy applies a change, although other tests change the policy too.
func changePolicy(t *testing.T, c *cluster.Cluster, change func(*model.Policy)) admin.PolicyChange {
	for {
		policy := must(c.Nodes[0].API().Policy(deadline(t)))(t)
		change(&policy.Policy)
		result, err := c.Nodes[0].API().SetPolicy(deadline(t), admin.SetPolicyRequest{Policy: policy})
		if !errors.Is(err, admin.ErrConflict) {
			return must(result, err)(t)
		}
	}
}

func TestG15EveryWayToCreateAQueueIsCharged(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		user := addUser(t, c, "site-user", everything("site/#"))
		declared := unique("site/declared") + "/"
		change := changePolicy(t, c, func(p *model.Policy) {
			p.Rules = append(p.Rules, model.Rule{Pattern: declared + "#", Type: model.Queue})
			p.Users = append(p.Users, model.UserRule{Name: user, MaxQueues: 4}, model.UserRule{Name: user + "-typo"})
		})
		if !slices.Contains(change.UnknownUsers, user+"-typo") || slices.Contains(change.UnknownUsers, user) {
			t.Errorf("the unknown users are %q", change.UnknownUsers)
		}
		conn := connect(t, n, user)
		ways := []func() error{
			func() error { return createQueue(conn, unique("site/queue")) },
			func() error { return relayToQueue(conn, unique("site/queue")) },
			func() error { return conn.send(unique(declared), text("hello")) },
			func() error { return errorOf(conn.receiver(unique(declared), nil)) },
		}
		for _, create := range ways {
			must(0, create())(t)
		}
		for _, create := range ways {
			wantErrorWith(t, create(), "max-queues is 4")
		}

		wantUsage := func(api *admin.Client) map[string]int64 {
			t.Helper()
			used := map[string]int64{}
			for _, u := range must(api.Account(deadline(t), admin.NameRef{Name: user}))(t).Usage {
				used[u.Resource] += u.Used
			}
			if used["queues"] != 4 || used["stored bytes"] == 0 {
				t.Errorf("the user holds %v, want 4 queues with messages", used)
			}
			return used
		}
		if used := wantUsage(apiAs(c.Nodes[0], user)); used["connections"] != 1 {
			t.Errorf("the user holds %v, want one connection", used)
		}
		must(c.Nodes[0].API().DeleteUser(deadline(t), admin.DeleteRequest{Name: user}))(t)
		wantUsage(c.Nodes[0].API())
	})
}

func TestG15TopicWithSubscribersStaysATopic(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		site := []string{"site/#"}
		reader := connect(t, n, addUser(t, c, "site-reader", admin.CreateRoleRequest{Send: site, Receive: site, Create: site}))
		wantErrorWith(t, createQueue(reader, unique("site/queue")), "create-queue permission")

		topic := unique("site/topic")
		subscriber := must(reader.receiver(topic, nil))(t)
		for _, at := range []*cluster.Node{n, c.Nodes[0]} {
			creator := connect(t, at, "alice")
			awaitRoute(t, creator, topic, subscriber)
			wantErrorWith(t, createQueue(creator, topic), "it is a topic with subscribers")
			wantErrorWith(t, relayToQueue(creator, topic), "it is a topic with subscribers")
		}
	})
}

// awaitRoute publishes until the subscriber receives from this publisher, whose router then knows of it.
func awaitRoute(t *testing.T, publisher client, topic string, subscriber *goamqp.Receiver) {
	mark := unique("mark")
	for ctx := deadline(t); ctx.Err() == nil; {
		must(0, publisher.send(topic, withProperties(goamqp.MessageProperties{Subject: &mark})))(t)
		for m := subscriber.Prefetched(); m != nil; m = subscriber.Prefetched() {
			must(0, subscriber.AcceptMessage(ctx, m))(t)
			if *m.Properties.Subject == mark {
				return
			}
		}
	}
	t.Fatalf("no message to %s has arrived", topic)
}
