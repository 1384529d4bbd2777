package node

import (
	"fmt"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// wantAddress checks that the list and the address itself both have the given counts, and returns the address.
func wantAddress(t *testing.T, n *testNode, want admin.AddressSummary) admin.Address {
	t.Helper()
	list := searchAddresses(t, n, admin.ListAddressesRequest{Text: strings.ToUpper(want.Address)})
	if len(list.Rows) != 1 || !list.Complete() {
		t.Fatalf("search for %s: got %+v, want one row", want.Address, list)
	}
	address, err := n.client().Address(t.Context(), admin.AddressRef{Address: "/" + want.Address})
	if err != nil {
		t.Fatal(err)
	}
	for _, got := range []admin.AddressSummary{list.Rows[0], address.AddressSummary} {
		got.LastUnrouted = time.Time{}
		if got != want {
			t.Fatalf("got %+v, want %+v", got, want)
		}
	}
	return address
}

func searchAddresses(t *testing.T, n *testNode, req admin.ListAddressesRequest) admin.AddressList {
	t.Helper()
	list, err := n.client().Addresses(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}
	return list
}

func TestAddressesShowWhoUsesThem(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	atInteriorAndEdge(t, map[string]func(*testing.T, *testNode, amqpClient, string){
		"misspelled":  misspelledAddressOutlastsItsPublisher,
		"patterns":    addressIncludesAnonymousLinksAndPatterns,
		"temporary":   temporaryAddressesStaySecret,
		"many links":  manyLinksHideNoUnroutedAddress,
		"one address": addressCountsMoreLinksThanItLists,
	})
}

func misspelledAddressOutlastsItsPublisher(t *testing.T, n *testNode, c amqpClient, prefix string) {
	c.receiver(prefix + "orders")
	c.send(c.sender(prefix+"orders"), message("arrives"))
	misspelled := c.sender(prefix + "ordres")
	c.send(misspelled, message("lost"))
	c.send(misspelled, message("lost too"))
	if err := misspelled.Close(c.ctx); err != nil {
		t.Fatal(err)
	}

	wantAddress(t, n, admin.AddressSummary{Address: prefix + "orders", Publishers: 1, Subscribers: 1})
	from := wantAddress(t, n, admin.AddressSummary{Address: prefix + "ordres", Unrouted: 2}).UnroutedFrom
	if len(from) != 1 || from[0].User != "anonymous" || from[0].ContainerID == "" {
		t.Errorf("got the sources %+v, want the one publisher", from)
	}
	for req, want := range map[admin.ListAddressesRequest]string{
		{Text: prefix, Limit: 1}:       "ordres",
		{Text: prefix, Offset: 1}:      "orders",
		{Text: prefix, Unrouted: true}: "ordres",
	} {
		if rows := searchAddresses(t, n, req).Rows; len(rows) != 1 || rows[0].Address != prefix+want {
			t.Errorf("%+v: got %+v, want only %s", req, rows, want)
		}
	}
}

func addressIncludesAnonymousLinksAndPatterns(t *testing.T, n *testNode, c amqpClient, prefix string) {
	if _, err := n.client().CreateSubscription(c.ctx, admin.CreateSubscriptionRequest{Name: prefix, Address: prefix + "eu/#"}); err != nil {
		t.Fatal(err)
	}
	c.receiver(prefix + "#")
	anonymous := c.sender("")
	c.send(anonymous, jmsMessage(prefix+"eu/orders", jmsTopic, "order"))
	c.send(anonymous, jmsMessage(prefix+"jobs", jmsQueue, "job"))
	c.sender(prefix + "calls")

	wantAddress(t, n, admin.AddressSummary{Address: prefix + "eu/orders", Publishers: 1, Subscribers: 1, Subscriptions: 1})
	wantAddress(t, n, admin.AddressSummary{Address: prefix + "jobs", Queue: true, Publishers: 1, Subscribers: 1, Subscriptions: 1})
	// No pattern matches a balanced address.
	wantAddress(t, n, admin.AddressSummary{Address: prefix + "calls", Publishers: 1})
}

func temporaryAddressesStaySecret(t *testing.T, n *testNode, c amqpClient, _ string) {
	replies, err := c.NewReceiver(c.ctx, "", &goamqp.ReceiverOptions{DynamicAddress: true})
	if err != nil {
		t.Fatal(err)
	}
	secret := replies.Address()
	group := secret[:strings.LastIndex(secret, "/")]
	if got := fmt.Sprint(wantAddress(t, n, admin.AddressSummary{Address: group, Subscribers: 1})); strings.Contains(got, secret) {
		t.Errorf("the response reveals %s: %s", secret, got)
	}
	if list := searchAddresses(t, n, admin.ListAddressesRequest{Text: secret}); list.Matches != 0 {
		t.Errorf("a search confirms a guess: %+v", list)
	}
}

func manyLinksHideNoUnroutedAddress(t *testing.T, n *testNode, c amqpClient, prefix string) {
	c.send(c.sender(prefix+"zebra"), message("lost"))
	for i := range 200 {
		c.sender(fmt.Sprint(prefix, i, strings.Repeat("<", 990))) // 6 KB in JSON
	}
	list := searchAddresses(t, n, admin.ListAddressesRequest{Text: prefix, Limit: 1})
	if !list.Truncated || list.Rows[0].Address != prefix+"zebra" {
		t.Errorf("got %+v, want a truncated list that starts with the unrouted address", list)
	}
	wantAddress(t, n, admin.AddressSummary{Address: prefix + "9" + strings.Repeat("<", 990), Publishers: 1})
}

func addressCountsMoreLinksThanItLists(t *testing.T, n *testNode, c amqpClient, prefix string) {
	for range admin.MaxAddressRows + 1 {
		c.sender(prefix + "busy")
	}
	got := wantAddress(t, n, admin.AddressSummary{Address: prefix + "busy", Publishers: admin.MaxAddressRows + 1})
	if len(got.PublisherLinks) != admin.MaxAddressRows || !got.Truncated {
		t.Errorf("got %d links and truncated=%v", len(got.PublisherLinks), got.Truncated)
	}
}
