package monitor

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// topAPI serves a degraded cluster with more rows and longer names than fit. The request named by without fails.
func topAPI(t *testing.T, without string) string {
	cluster := admin.Cluster{ID: "prod", Node: "post-1", Nodes: []admin.Member{
		{Name: "post-1", Connected: true, Live: true, DiskFree: 107 << 30, Disk: "ok", LeaderCount: 9},
		{Name: "post-2.a-rather-long-domain.example.com", Connected: true, Live: true, DiskFree: 1 << 30, Disk: "low"}, {Name: "post-3"}}}
	for i := range 9 {
		cluster.Groups = append(cluster.Groups,
			admin.Group{Name: fmt.Sprint("shard ", i), Leader: "post-1",
				Replicas: []admin.Replica{{Live: true}, {Node: "post-2", Live: true, Lag: 1234}, {}}})
	}
	cluster.Groups[8].Leader = ""
	var subs []admin.Subscription
	for i := range 60 {
		subs = append(subs, admin.Subscription{Name: fmt.Sprintf("billing-%d-%s", i, strings.Repeat("x", i)), Address: "orders", State: "active",
			Messages: uint64(i * 1000), Bytes: 5 << 20, Dropped: 1_234_567, AttachedNode: "post-1",
			Limits: model.Limits{MaxMessages: 60_000}, BlockedReasons: []admin.BlockedReason{{Reason: "consumer-busy"}, {Reason: "rejecting"}}})
	}
	subs[7].Forecast = &admin.Forecast{Limit: "max-bytes", TimeToLimit: "13m42s"}
	subs[8].Forecast = &admin.Forecast{Limit: "max-messages", TimeToLimit: "0s"}
	subs[9].Forecast = &admin.Forecast{}
	subs = append(subs, admin.Subscription{Name: "old", Limits: model.Limits{MaxMessages: 60_000, MaxAgeMS: 172_800_000},
		Messages: 1, OldestAge: "47h45m0s"},
		admin.Subscription{Name: "big\x1b[2J", Limits: model.Limits{MaxMessages: 60_000, MaxBytes: 1000}, Messages: 1, Bytes: 1000})
	links := []admin.Link{{Connection: "post-1/17", Role: admin.Subscriber, Address: "orders", Deliveries: 1_000_000, Credit: 10},
		{Connection: "post-2/18", User: "alice", Role: admin.Publisher, Address: "orders/with/a/long/address",
			Stalled: &admin.LinkStall{Since: time.Now().Add(-time.Minute), Reason: "the client gives no credit"}},
		{Connection: "post-2/19", User: "bob", Role: admin.Subscriber,
			Stalled: &admin.LinkStall{Since: time.Now().Add(-time.Hour), Reason: "longer"}}}
	cluster.AddConditions(admin.NodeDown.Newf("node post-3 is down"))
	answers := map[string]any{"GET /v1/cluster?details=true": cluster, "GET /v1/subscriptions": subs, "GET /v1/links": admin.Links{Links: links}}
	delete(answers, without)
	url, _ := clitest.FakeAPI(t, answers)
	return url
}

func TestTopOnceFitsTheClusterOnOneScreen(t *testing.T) {
	code, out, stderr := posthouse.Run("top", "--once", "--api", topAPI(t, ""))
	if code != 0 {
		t.Fatalf("exit %d: %s", code, stderr)
	}
	clitest.WantOrder(t, out, "degraded, seen from node post-1", "degraded: node post-3 is down", "NODE", "post-1", "107GiB", "post-2", "low", "post-3", "down",
		"post-1 leads shard 0, shard 1,", "shard 0, shard 1,", "shard 7 and\n  shard 8 each have 1 replica down\n", "NO LEADER: shard 8\n",
		"largest replica lag, in log entries: 1,234 in shard 0, on node post-2\n",
		"SUBSCRIPTION", "REACHED", "STATUS", "billing-8-", "now", "1,234,567", "billing-7-", "in 13m ", `big\x1b[2J`, "100%", "old", "99%", "billing-59-", "98%", "consumer-busy",
		"billing-58-", "96%", "post-2/19", "1h", "longer", "post-2/18", "the clie", "post-1/17")
	lines := strings.Split(strings.TrimSuffix(out, "\n"), "\n")
	for _, line := range lines {
		if n := utf8.RuneCountInString(line); n > 80 {
			t.Errorf("a line has %d columns: %s", n, line)
		}
	}
	if len(lines) > output.StandardHeight {
		t.Errorf("%d lines", len(lines))
	}
	if t.Failed() {
		t.Log(out)
	}
}

// A part that is unavailable does not hide the others.
func TestTopShowsTheOtherPartsIfOneIsUnavailable(t *testing.T) {
	for missing, want := range map[string][]string{
		"GET /v1/subscriptions":        {"subscriptions: no subscription of that name", "post-2", "SUBSCRIPTION", "post-2/19"},
		"GET /v1/cluster?details=true": {"cluster: ", "billing-59", "post-2/19"},
		"GET /v1/links":                {"links: ", "post-2", "billing-59"},
	} {
		code, out, stderr := posthouse.Run("top", "--once", "--api", topAPI(t, missing))
		if code != exit.Failed || !strings.Contains(stderr, want[0]) {
			t.Errorf("without %s: exit %d: %s", missing, code, stderr)
		}
		if strings.Contains(out, want[0]) {
			t.Errorf("without %s: the report repeats the error:\n%s", missing, out)
		}
		clitest.WantOrder(t, out, want[1:]...)
	}
}

func TestTopOncePrintsEveryPartAsJSON(t *testing.T) {
	code, out, stderr := posthouse.Run("top", "--once", "--output", "json", "--api", topAPI(t, ""))
	var all struct {
		Cluster       admin.Cluster
		Subscriptions []admin.Subscription
		Links         []admin.Link
	}
	if err := json.Unmarshal([]byte(out), &all); code != 0 || err != nil || len(all.Cluster.Nodes) != 3 ||
		len(all.Subscriptions) != 62 || all.Subscriptions[3].Name != "old" || len(all.Links) != 3 {
		t.Errorf("exit %d, %v: %s%s", code, err, stderr, out)
	}
	if code, _, stderr := posthouse.Run("top", "--api", topAPI(t, "")); code != exit.Usage || !strings.Contains(stderr, "--once") {
		t.Errorf("without a terminal: exit %d: %s", code, stderr)
	}
	if code, _, stderr := posthouse.Run("top", "--once", "--interval", "0s"); code != exit.Usage || !strings.Contains(stderr, "--interval") {
		t.Errorf("exit %d: %s", code, stderr)
	}
}

func TestTopOnceMeasuresRates(t *testing.T) {
	var deliveries atomic.Uint64
	api := clitest.FakeNode(t, http.StatusOK, func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case admin.PathLinks:
			link := admin.Link{Connection: "a/1", Role: admin.Publisher, Deliveries: deliveries.Add(100)}
			json.NewEncoder(w).Encode(admin.Links{Links: []admin.Link{link}})
		default:
			io.WriteString(w, "null")
		}
	})
	_, out, _ := posthouse.Run("top", "--once", "--interval", "10ms", "-o", "json", "--api", api)
	var report struct{ Links []ratedLink }
	if err := json.Unmarshal([]byte(out), &report); err != nil || len(report.Links) != 1 || linkRate(&report.Links[0]) == 0 {
		t.Errorf("the link has no rate: %v\n%s", err, out)
	}
}

func TestTopDistinguishesQueuesAndSubscriptionsWithTheSameName(t *testing.T) {
	subs := []admin.Subscription{
		{Name: "billing", Owner: "alice", Address: "orders", State: "active", AttachedNode: "a"},
		{Name: "billing", Owner: "bob", Address: "orders", State: "active"},
		{Name: "audit", Owner: "bob", Address: "orders", State: "active", Shared: true, Consumers: 2},
		{Name: "jobs", Owner: admin.QueueOwner, Address: "jobs", State: "active", Queue: true, Consumers: 12},
	}
	got := strings.Join(subscriptionLines(80, 20, subs), "\n")
	const want = `SUBSCRIPTION     ADDRESS  BACKLOG  USED  REACHED  DROPPED  STATUS
billing (alice)  orders         0    0%                 0  1 consumer
billing (bob)    orders         0    0%                 0  no-consumer
audit            orders         0    0%                 0  2 consumers
jobs             (queue)        0    0%                 0  12 consumers`
	if got != want {
		t.Errorf("got:\n%s\nwant:\n%s", got, want)
	}
}

func TestTopShowsDashesForTheTrafficOfANodeThatIsDown(t *testing.T) {
	lines := nodeLines(80, []admin.Member{{Name: "a", Connected: true}, {Name: "b"}}, nil)
	for row, want := range map[int]string{1: " 0 0 0", 2: " - - -"} {
		if got := strings.Join(strings.Fields(lines[row]), " "); !strings.HasSuffix(got, want) {
			t.Errorf("got %q, want it to end with %q", got, want)
		}
	}
}

func TestTopShortensTheNameAndNotTheOwner(t *testing.T) {
	var subs []admin.Subscription
	for _, name := range []string{"billing-of-invoices-eu", "billing-of-invoices-us"} {
		for _, owner := range []string{"bob", "bobby"} {
			subs = append(subs, admin.Subscription{Name: name, Owner: owner, Address: strings.Repeat("orders", 9), State: "active"})
		}
	}
	clitest.WantOrder(t, strings.Join(subscriptionLines(80, 20, subs), "\n"), "eu (bob) ", "eu (bobby) ", "us (bob) ", "us (bobby) ")
}

func TestTopShowsWholeNamesIfTheirAbbreviationsWouldBeAlike(t *testing.T) {
	var subs []admin.Subscription
	var names []string
	for _, name := range []string{"eu-production-email", "eu-production-sms", "us-production-email", "us-production-sms"} {
		names = append(names, "notification-"+name+"-dispatcher-worker")
		subs = append(subs, admin.Subscription{Name: names[len(names)-1], Address: strings.Repeat("orders", 9), State: "active"})
	}
	clitest.WantOrder(t, strings.Join(subscriptionLines(80, 8, subs), "\n"), names...)

	// Each of these rows takes two lines, and a row is shown completely or not at all.
	if lines := subscriptionLines(80, 5, subs); len(lines) != 1+4 {
		t.Errorf("with room for 5 lines, got:\n%s\nwant the heading and two rows", strings.Join(lines, "\n"))
	}
}

func TestTopShowsADashForALinkWithoutAnAddress(t *testing.T) {
	links := make([]ratedLink, 1)
	links[0].Connection, links[0].Role = "a/1", admin.Publisher
	if got := strings.Fields(linkLines(80, 20, links)[1])[2]; got != "-" {
		t.Errorf("ADDRESS is %q, want a dash", got)
	}
}

func TestTopShowsTheWholeRemedy(t *testing.T) {
	condition := admin.Condition{Severity: "warning", Message: "node a is short of disk", Remedy: "enlarge its volume, or lower the limits"}
	got := strings.Join(conditionLines(40, []admin.Condition{condition}), "\n")
	want := "warning: node a is short of disk;\n  enlarge its volume, or lower the\n  limits"
	if got != want {
		t.Errorf("got:\n%s\nwant:\n%s", got, want)
	}
}

func TestWrappingKeepsAShardWithItsNumber(t *testing.T) {
	got := strings.Join(wrapWords("a leads meta, shard 10, shard 11", 20), "\n")
	if want := "a leads meta,\n  shard 10, shard 11"; got != want {
		t.Errorf("got:\n%s\nwant:\n%s", got, want)
	}
}

func TestTopDoesNotWrapInsideAQuotedArgument(t *testing.T) {
	const name = "'a  ; reboot ; b'"
	for width := 20; width <= 80; width++ {
		lines := wrapWords("a stray ' quote; run `posthouse subscription resume "+name+" --owner 'c d'`", width)
		if text := strings.Join(lines, "\n"); !strings.Contains(text, name) || !strings.Contains(text, "'c d'`") {
			t.Fatalf("at width %d:\n%s", width, text)
		}
	}
}
