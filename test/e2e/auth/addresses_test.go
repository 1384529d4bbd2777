//go:build e2e

package auth

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// A monitor finds a misspelled address of any node, although another user floods that node with invented addresses.
func TestG15UnroutedAddressSurvivesAnotherUsersFlood(t *testing.T) {
	t.Parallel()
	c := sharedCluster.For(t)
	misspelled := unique("site/ordres") + "<script>alert(1)"
	shop := addUser(t, c, "site-shop", everything("site/#"))
	nodes := []string{"b", "edge", "far"}
	for _, node := range nodes {
		if err := connect(t, c.Named(node), shop).send(misspelled, text("lost")); err != nil {
			t.Fatal(err)
		}
	}
	flooder := addUser(t, c, "site-flooder", everything("site/#"))
	flood := must(connect(t, c.Named("b"), flooder).sender("", nil))(t)
	for i := range 100 {
		invented := fmt.Sprintf("site/%s/%0900d", flooder, i)
		if err := flood.Send(deadline(t), withProperties(goamqp.MessageProperties{To: &invented}), nil); err != nil {
			t.Fatal(err)
		}
	}
	remembered := must(c.Nodes[0].API().Addresses(deadline(t), admin.ListAddressesRequest{Text: flooder, Unrouted: true}))(t).Matches
	if remembered == 0 || remembered > 32 {
		t.Errorf("the node remembers %d invented addresses, want at most 32 KiB of them", remembered)
	}

	v := visit(t, c.Nodes[2])
	for _, path := range []string{"addresses", "address", "brokers", "usage", "account"} {
		v.get(path).want(http.StatusOK, loginForm)
	}
	v.logIn(addUser(t, c, "site-monitor", admin.CreateRoleRequest{}, "monitor"))
	v.get("addresses?q="+url.QueryEscape(misspelled)).want(http.StatusOK, "&lt;script&gt;alert(1)</a></td>")
	v.get("address?name=" + url.QueryEscape(misspelled))
	for _, node := range nodes {
		v.want(http.StatusOK, shop+" at node "+node)
	}
	if strings.Contains(v.body, "<script>alert") || strings.Contains(v.body, "New subscription") {
		t.Errorf("the page has unescaped text, or an operator's button:\n%s", v.body)
	}
	v.get("usage?q="+shop).want(http.StatusOK, "account?name="+shop)
	v.get("account?name="+shop).want(http.StatusOK, "At node edge")
	v.get("brokers").want(http.StatusOK, "External brokers")

	// A router may not administer the cluster, so it learns nothing about the clients of other nodes.
	monitor := addUser(t, c, "site-monitor", admin.CreateRoleRequest{}, "monitor")
	connect(t, c.Named("branch"), monitor)
	seen := must(apiAs(c.Named("branch"), monitor).Address(deadline(t), admin.AddressRef{Address: misspelled}))(t)
	if seen.Unrouted != 0 || seen.ClusterError == "" {
		t.Errorf("a router sees %+v", seen)
	}
}
