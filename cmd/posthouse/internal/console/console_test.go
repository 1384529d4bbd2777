package console

import (
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestLoginRedirectsOnlyToPages(t *testing.T) {
	if next := "/console/subscription?name=a%2Fb"; localURL(next) != next {
		t.Errorf("localURL(%q) = %q", next, localURL(next))
	}
	for _, next := range []string{"", "https://example.com/console/", "//example.com", `/console/../\example.com`, "/v1/users"} {
		if got := localURL(next); got != admin.PathConsole {
			t.Errorf("localURL(%q) = %q", next, got)
		}
	}
}

func TestSessionsExpireAndAreBounded(t *testing.T) {
	s, now := newSessions("a"), time.Now()
	start := func() *http.Request {
		now = now.Add(time.Second)
		r := httptest.NewRequest(http.MethodGet, "/", nil)
		r.AddCookie(&http.Cookie{Name: s.cookie, Value: s.start(auth.NewGuard(auth.Config{}).Login(auth.ViaAdmin, ""), now)})
		return r
	}
	first, second := start(), start()
	for range maxSessionsPerUser - 1 {
		start()
	}
	if s.find(first, now) != nil || s.find(second, now) == nil {
		t.Error("one session too many must end the oldest, and only that")
	}
	if s.find(second, now.Add(sessionLifetime)) != nil {
		t.Error("the session has not expired")
	}
	if now = now.Add(sessionLifetime); start() != nil && len(s.byHash) != 1 {
		t.Errorf("%d sessions remain, want only the new one", len(s.byHash))
	}
}

// lines returns the lines of a chart by their names.
func lines(c *chart) map[string]string {
	all := map[string]string{}
	for _, s := range c.Series {
		all[s.Name] = strings.TrimSpace(s.Line)
	}
	return all
}

func TestBacklogChart(t *testing.T) {
	now := time.Now()
	samples := []admin.BacklogSample{
		{Time: now.Add(-2 * time.Minute), Messages: 0},
		{Time: now, Messages: 600, Bytes: 768 << 10},
	}
	growing := &admin.Forecast{In: admin.Rate{Messages: 15}, Out: admin.Rate{Messages: 10}, Limit: "max-messages", TimeToLimit: "1m0s"}
	draining := &admin.Forecast{Out: admin.Rate{Messages: 40}}
	for name, test := range map[string]struct {
		limits   model.Limits
		forecast *admin.Forecast
		want     map[string]string
	}{
		// The axes cover -120 s to +90 s, and 0 to 990.
		"the forecast meets the limit": {model.Limits{MaxMessages: 900}, growing, map[string]string{
			"Backlog": "0.00,100.0 57.14,39.4", "Forecast": "57.14,39.4 85.71,9.1 100.00,9.1", "max-messages 900": "0.00,9.1 100.00,9.1",
		}},
		"the forecast stops at zero, and a distant limit is not drawn": {model.Limits{MaxMessages: 1e6}, draining, map[string]string{
			"Backlog": "0.00,100.0 80.00,9.1", "Forecast": "80.00,9.1 90.00,100.0 100.00,100.0", "max-messages 1,000,000, far above": "",
		}},
		"the size is nearer to its limit": {model.Limits{MaxMessages: 1e6, MaxBytes: 900 << 10}, nil, map[string]string{
			"Backlog": "0.00,100.0 80.00,22.4", "max-bytes 900 KiB": "0.00,9.1 100.00,9.1",
		}},
	} {
		s := &admin.Subscription{Messages: 600, Bytes: 768 << 10, Limits: test.limits, Forecast: test.forecast}
		if got := lines(backlogChart(s, samples)); fmt.Sprint(got) != fmt.Sprint(test.want) {
			t.Errorf("%s:\n got %q\nwant %q", name, got, test.want)
		}
	}
}

// The rates of a node that has restarted are aligned with the present, and surplus nodes share a layer.
func TestRateChartStacksNodes(t *testing.T) {
	nodes := []admin.NodeRates{{Node: "a", In: []float32{10, 10, 10}}, {Node: "b", In: []float32{20}}}
	for i := range 5 {
		nodes = append(nodes, admin.NodeRates{Node: fmt.Sprint("r", i), In: []float32{2}})
	}
	got := lines(rateChart("", nodes, func(n *admin.NodeRates) []float32 { return n.In }))
	if got["b"] != "91.67,77.3 95.83,77.3 100.00,31.8" || got["2 others"] != "91.67,77.3 95.83,77.3 100.00,9.1" {
		t.Errorf("got %q", got)
	}
}

func TestBurstIsNotedInsteadOfStretchingTheScale(t *testing.T) {
	c := rateChart("", []admin.NodeRates{{In: []float32{9000, 40, 40, 40, 40, 40, 40}}}, func(n *admin.NodeRates) []float32 { return n.In })
	if c.top > 100 || !strings.Contains(c.Note, "9,000/s") {
		t.Errorf("the scale ends at %v, with the note %q", c.top, c.Note)
	}
}

func TestRoutersDoNotOverlap(t *testing.T) {
	for name, neighbors := range map[string]func(i, j int) bool{
		"mesh":         func(i, j int) bool { return true },
		"chain":        func(i, j int) bool { return i == j+1 || j == i+1 },
		"star":         func(i, j int) bool { return i == 0 || j == 0 },
		"disconnected": func(i, j int) bool { return false },
	} {
		for size := 1; size <= 7; size++ {
			var network admin.Network
			for i := range size {
				n := admin.NetworkNode{Name: fmt.Sprint(i), Path: []string{"0"}, Neighbors: map[string]uint32{}}
				for j := range size {
					if i != j && neighbors(i, j) {
						n.Neighbors[fmt.Sprint(j)] = 1
					}
				}
				network.Nodes = append(network.Nodes, n)
			}
			network.Nodes[0].Edges = strings.Fields("e1 e2 e3 e4 e5 e6")
			drawing := newTopology(&network, &admin.NetworkRates{}, nil)
			drawing.arrange()
			if last := drawing.Routers[len(drawing.Routers)-1]; last.Name != "3 more edges" {
				t.Fatalf("the last router is %q", last.Name)
			}
			for i, a := range drawing.Routers {
				for _, b := range drawing.Routers[:i] {
					width, height := (a.Width()+b.Width())/2, (a.Height()+b.Height())/2
					if !(math.Abs(a.X-b.X) >= width || math.Abs(a.Y-b.Y) >= height) {
						t.Errorf("%s of %d: %s at %v,%v covers %s at %v,%v", name, size, a.Name, a.X, a.Y, b.Name, b.X, b.Y)
					}
				}
			}
		}
	}
}

func TestSplitMessage(t *testing.T) {
	for encoded, want := range map[string]string{
		`{"properties": {"subject": "hi"}, "application-properties": {"n": 1}, "body": "{\"a\":1}"}`: "{\n  \"a\": 1\n}" +
			"[{properties subject hi} {application-properties n 1}]",
		`{"body": "one\r\ntwo\u202e"}`: "one\ntwo\\u202e[]",
		`{}`:                           "[]",
	} {
		if m := splitMessage(admin.Message{Message: json.RawMessage(encoded)}); fmt.Sprint(m.Body, m.Fields) != want {
			t.Errorf("%s: got %q and %v", encoded, m.Body, m.Fields)
		}
	}
}

func TestBacklogAtALimitIsNotFlowing(t *testing.T) {
	for reason, level := range map[string]string{"dropping": "bad", "rejecting": "bad", "suspended": "bad", "full": "warn"} {
		got := statusOfSubscription(admin.SubscriptionSummary{Blocked: reason, Consumers: 1, In: 250, Out: 10})
		if want := (badge{reason, level}); got != want {
			t.Errorf("got %v, want %v", got, want)
		}
	}
}

func TestConditionsLinkToTheirSubjects(t *testing.T) {
	for want, condition := range map[string]admin.Condition{
		"/console/subscription?id=7&name=a%26b": {Kind: admin.Dropping, Subscription: "a&b", SubscriptionID: 7},
		"/console/subscriptions?sort=risk":      {Kind: admin.Rejecting},
		"/console/brokers":                      {Kind: admin.RuleStalled},
		"/console/network":                      {Kind: admin.LinkBroken},
		"/console/#node-b":                      {Kind: admin.DiskLow, Node: "b"},
		"/console/#members":                     {Kind: admin.NoQuorum},
	} {
		if got := subjectLink(condition).URL; got != want {
			t.Errorf("%+v links to %s, want %s", condition, got, want)
		}
	}
}
