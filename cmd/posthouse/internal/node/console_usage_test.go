package node

import (
	"bytes"
	"net/http"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestConsoleShowsBrokersAndTheNearestLimit(t *testing.T) {
	t.Parallel()
	n := start(t)
	change := func(method, path, body string) {
		t.Helper()
		if code := n.call(method, path, body, nil); code != http.StatusOK {
			t.Fatalf("%s: status %d", body, code)
		}
	}
	see := func(path, text string) {
		t.Helper()
		waitFor(t, path+" shows "+text, func() bool {
			var page bytes.Buffer
			return n.call(http.MethodGet, admin.PathConsole+path, "", &page) == http.StatusOK && strings.Contains(page.String(), text)
		})
	}

	see("brokers", "There are no external brokers")
	n.apply(`brokers: [{name: old, urls: ["amqp://127.0.0.1:1"]}]`, false)
	n.apply("broker-rules: [{name: legacy, broker: old, mode: in, address: orders}]", false)
	see("brokers", "connection refused")
	see("address?name=orders", "in from orders at old")
	see("address?name=orders", "new-subscription?address=orders")

	n.setPolicy(`{"default-user": {"max-connections": 4, "max-subscriptions": 2}}`)
	connect(t, n)
	see("usage", "its cap max-connections")
	see("account?name=anonymous", "25%")
	change(http.MethodPost, admin.PathSubscriptions, `{"name": "billing", "address": "bills"}`)
	see("usage", "its cap max-subscriptions")
	see("account?name=anonymous", "50%")
}
