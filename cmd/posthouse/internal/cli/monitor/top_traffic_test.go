package monitor

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// trafficAPI serves traffic counters that grow with each request, in samples two seconds apart.
func trafficAPI(t *testing.T) string {
	var samples atomic.Uint64
	began := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != admin.PathTraffic {
			t.Errorf("unexpected request for %s", r.URL.Path)
		}
		n := samples.Add(1)
		at := began.Add(time.Duration(n) * 2 * time.Second)
		flow := func(each uint64) admin.Flow { return admin.Flow{Messages: 1000 + n*each*2, Bytes: 1000 + n*each*2<<10} }
		a := admin.NodeTraffic{Node: "a", Started: began, At: at, Connections: 3, Links: 5, In: flow(500), Out: flow(7),
			To: map[string]admin.Flow{"b": flow(70), "c": flow(1)},
			Addresses: []admin.AddressTraffic{{Address: "jobs", Subscribers: 1, Out: 1 << 20},
				{Address: "news", Publishers: 2, In: 1000 + 1000*n}}}
		b := admin.NodeTraffic{Node: "b", Started: began, At: at, To: map[string]admin.Flow{"a": flow(90)},
			Addresses: []admin.AddressTraffic{{Address: "news", Subscribers: 4, Out: 600 * n}}}
		restarted := admin.NodeTraffic{Node: "c", Started: at, At: at, In: flow(3)} // restarts before every sample
		json.NewEncoder(w).Encode(admin.NetworkTraffic{ID: "orders", Node: "a", Nodes: []admin.NodeTraffic{a, b, restarted},
			Unreachable: []admin.Unreachable{{Node: "d", Error: "no route"}}})
	}))
	t.Cleanup(s.Close)
	return s.URL
}

func TestTrafficShowsRatesOfNodesAndAddresses(t *testing.T) {
	code, out, stderr := posthouse.Run("top", "--traffic", "--once", "--interval", "1ms", "--api", trafficAPI(t))
	if code != exit.Failed || !strings.Contains(stderr, "node d is unreachable") {
		t.Errorf("exit %d: %s", code, stderr)
	}
	picture := []string{"network orders, seen from node a", "MSG IN", "a  ", "3", "5", "500", "7", "500KiB", "7KiB", "c", "d",
		"down", "FROM", "b", "a", "90", "90KiB", "a", "b", "70", "a", "c", "ADDRESS", "news", "2", "4", "500", "300"}
	clitest.WantOrder(t, out, picture...)
	if strings.Contains(out, "jobs") {
		t.Errorf("an idle address is shown:\n%s", out)
	}
	for line := range strings.Lines(out) {
		if n := utf8.RuneCountInString(line); n > 81 {
			t.Errorf("a line has %d columns: %s", n, line)
		}
	}
}

func TestTrafficAsJSONHasEveryRate(t *testing.T) {
	_, out, stderr := posthouse.Run("top", "--traffic", "--once", "--interval", "1ms", "--output", "json", "--api", trafficAPI(t))
	var report struct{ Traffic networkRates }
	if err := json.Unmarshal([]byte(out), &report); err != nil {
		t.Fatalf("%v: %s%s", err, out, stderr)
	}
	r := report.Traffic
	if len(r.Nodes) != 3 || *r.Nodes[0].In != (flowRate{500, 500 << 10}) || r.Nodes[2].In != nil || len(r.Between) != 3 ||
		r.Between[0].From != "b" || r.Between[0].Messages != 90 || len(r.Unreachable) != 1 {
		t.Errorf("%s", out)
	}
	if len(r.Addresses) != 2 || fmt.Sprint(r.Addresses[0]) != "{news 2 4 500 300}" || r.Addresses[1].Out != 0 {
		t.Errorf("addresses %+v", r.Addresses)
	}
}

// The view fits the terminal regardless of the amount of data.
func TestTrafficFitsTheTerminal(t *testing.T) {
	r := &networkRates{ID: strings.Repeat("orders", 20)}
	for i := range 30 {
		r.Nodes = append(r.Nodes, nodeRates{Node: fmt.Sprint("node-", i, strings.Repeat("x", i)), In: &flowRate{1e6, 1e9},
			Out: &flowRate{1e6, 1e9}})
		r.Between = append(r.Between, betweenRates{From: fmt.Sprint("node-", i), To: "node"})
		r.Addresses = append(r.Addresses, addressRates{Address: fmt.Sprint(i, strings.Repeat("x", 10*i)), In: 1})
	}
	for _, height := range []int{1, 2, 10, 33, 40, 50, 200} {
		lines := (&top{showsTraffic: true, traffic: r}).lines(60, height, time.Now())
		if len(lines) > height || (height == 200 && len(lines) != 97) {
			t.Errorf("got %d lines for height %d", len(lines), height)
		}
		for _, line := range lines {
			if n := utf8.RuneCountInString(line); n > 60 {
				t.Errorf("a line has %d columns: %s", n, line)
			}
		}
	}
}
