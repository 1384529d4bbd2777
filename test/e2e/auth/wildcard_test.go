//go:build e2e

package auth

import (
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG13PatternNeedsPermissionOnAllItsMatches(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		ctx, root := deadline(t), unique("site/tree")
		user := addUser(t, c, "site-user", everything(root+"/*/#", "elsewhere/#"))
		conn := connect(t, n, user)
		for _, pattern := range []string{"#", "site/*/x", root + "/#"} {
			err := errorOf(conn.receiver(pattern, nil))
			if !unauthorized(err) || !strings.Contains(err.Error(), "every address that the pattern can match") {
				t.Errorf("%s: got %v, want amqp:unauthorized-access with the reason", pattern, err)
			}
		}
		if n.Name != "b" {
			err := errorOf(conn.receiver("elsewhere/*", nil))
			if !unauthorized(err) || !strings.Contains(err.Error(), "not granted every address") {
				t.Errorf("a pattern outside the router's grant: got %v, want amqp:unauthorized-access with the reason", err)
			}
		}

		keeps, loses := must(conn.receiver(root+"/eu/*", nil))(t), must(conn.receiver(root+"/*/orders", nil))(t)
		only := &[]string{root + "/eu/#"}
		must(c.Nodes[2].API().UpdateRole(ctx, admin.UpdateRoleRequest{Name: user, Receive: only}))(t)
		wantUnauthorized(t, "a pattern that is no longer covered", errorOf(loses.Receive(ctx, nil)))
		publisher := connect(t, c.Nodes[2], "bob")
		awaitReceivers(t, c.Nodes[2], root+"/eu/orders")
		must(0, publisher.send(root+"/eu/orders", text("hello")))(t)
		receive(t, keeps)
	})
}

// awaitReceivers waits until a node knows of a receiver of an address.
func awaitReceivers(t *testing.T, n *cluster.Node, address string) {
	t.Helper()
	cluster.Eventually(t, actor.Timeout, func() bool {
		paths, _ := n.API().Paths(deadline(t), admin.PathsRequest{Address: address})
		return len(paths.To) > 0
	}, func() string { return "the interest in " + address + " has not arrived" })
}

func TestG13ListNeedsPermissionOnEachElement(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		root := unique("site/list")
		user := addUser(t, c, "site-user", everything(root+"/a/#", root+"/b", "zone/#"))
		conn := connect(t, n, user)
		durable := &goamqp.ReceiverOptions{Properties: map[string]any{"posthouse:subscription": "list"}}
		wantUnauthorized(t, "a list that begins with a permitted address", errorOf(conn.receiver(root+"/a/x,"+root+"/secret", durable)))
		if n.Name != "b" {
			wantUnauthorized(t, "a list that exceeds the router's grant", errorOf(conn.receiver(root+"/b,zone/x", durable)))
		}
		// The list is longer than any single address may be.
		list := root + "/b"
		for _, letter := range []string{"w", "x", "y", "z"} {
			list += "," + root + "/a/" + strings.Repeat(letter, 950)
		}
		r := must(conn.receiver(list, durable))(t)
		must(0, connect(t, c.Nodes[2], "bob").send(root+"/b", text("hello")))(t)
		receive(t, r)

		revoke := admin.UpdateRoleRequest{Name: user, Receive: &[]string{root + "/a/#"}}
		must(c.Nodes[2].API().UpdateRole(deadline(t), revoke))(t)
		wantUnauthorized(t, "a receiver that has lost one element", errorOf(r.Receive(deadline(t), nil)))
	})
}
