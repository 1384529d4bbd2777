package monitor

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestConnectionCommands(t *testing.T) {
	since := clitest.FreezeTime(t).Add(-90 * time.Second)
	c := admin.Connection{ID: "a/17", Node: "a", User: "alice", ContainerID: "bill\x1b[31ming", Remote: "10.0.0.9:5",
		TLS: "TLS 1.3", SASL: "EXTERNAL", Since: since, IdleTimeout: "1m",
		Sessions: 1, Links: 2, In: admin.Traffic{Frames: 1234, Bytes: 3 << 20, Deliveries: 9}, Out: admin.Traffic{Unsettled: 4}}
	plain := admin.Connection{ID: "b/1", Node: "b", User: "anonymous", ContainerID: "x", Remote: "10.0.0.8:5", Since: since}
	stuck := admin.Link{Connection: "a/17", Name: "in", User: "alice", Role: admin.Subscriber, Address: "orders",
		Subscription: "billing", Since: since, SndSettleMode: "mixed", RcvSettleMode: "first",
		Window: 5000, Backlog: 310, Unsettled: 100, Deliveries: 4711, Stalled: &admin.LinkStall{Since: since,
			Reason: "the client gives no credit"}}
	relay := admin.Link{Connection: "a/17", Handle: 1, Name: "out", User: "alice", Role: admin.Publisher, Since: since,
		Credit: 1000, Deliveries: 5}
	url, _ := clitest.FakeAPI(t, map[string]any{
		"GET /v1/connections":                        admin.Connections{Connections: []admin.Connection{c}, Next: "b/0/0/0"},
		"GET /v1/connections?after=b%2F0%2F0%2F0":    admin.Connections{Connections: []admin.Connection{plain}},
		"GET /v1/connections?limit=1&user=alice":     admin.Connections{Connections: []admin.Connection{c}, Next: "b/0/0/0"},
		"GET /v1/connections?node=c":                 admin.Connections{Unreachable: []admin.Unreachable{{Node: "c", Error: "no path"}}},
		"GET /v1/connections/a/17":                   c,
		"GET /v1/links?connection=a%2F17":            admin.Links{Links: []admin.Link{stuck, relay}},
		"GET /v1/links?address=orders":               admin.Links{Links: []admin.Link{stuck, relay}},
		"DELETE /v1/connections/a/17?reason=go+away": c,
		"DELETE /v1/connections/my%2Fnode/2":         plain,
	})
	for name, test := range map[string]clitest.Invocation{
		"ls": {Args: []string{"connection", "ls", "--rate", "0"},
			Want: []string{"ID    USER       CONTAINER", `a/17  alice      bill\x1b[31ming  10.0.0.9:5  TLS 1.3  EXTERNAL  1m30s  1`,
				"1,234", "3MiB", "b/1   anonymous  x                10.0.0.8:5  none     none"}},
		"limited": {Args: []string{"connection", "ls", "--user", "alice", "--limit", "1", "--rate", "0", "--output", "table"},
			Want: []string{"a/17"}},
		"unreachable": {Args: []string{"connection", "ls", "--node", "c"}, Code: exit.Failed, Want: []string{"node c is unreachable", "no path"}},
		"show": {Args: []string{"connection", "show", "a/17"},
			Want: []string{"connection a/17, user alice\n", `  container-id     bill\x1b[31ming`,
				"1m for the client, none for the node", "1,234 frames, 3MiB, 9 deliveries, 0 unsettled",
				"for 1m30s: the client gives no credit", "(any)"}},
		"links": {Args: []string{"link", "ls", "--address", "orders", "--rate", "1ms"},
			Want: []string{"subscriber  orders   billing", "mixed, first", "5,000", "310", "4,711", "0/s", "(any)", "1,000"}},
		"stalled": {Args: []string{"link", "ls", "--address", "orders", "--stalled", "--rate", "0"}, Want: []string{"billing"}},
		"close": {Args: []string{"connection", "close", "a/17", "--reason", "go away"},
			Want: []string{`closed connection a/17 (user alice, container bill\x1b[31ming, from 10.0.0.9:5)`}},
		"odd node":  {Args: []string{"connection", "close", "my/node/2"}, Want: []string{"closed connection b/1"}},
		"no id":     {Args: []string{"connection", "show", "a17"}, Code: exit.Usage, Want: []string{"NODE/NUMBER"}},
		"bad limit": {Args: []string{"link", "ls", "--limit", "-1"}, Code: exit.Usage, Want: []string{"--limit"}},
		"bad rate":  {Args: []string{"link", "ls", "--rate", "-1s"}, Code: exit.Usage, Want: []string{"--rate"}},
		"bad count": {Args: []string{"connection", "trace", "a/17", "--count", "-1"}, Code: exit.Usage, Want: []string{"--count"}},
		"bad trace": {Args: []string{"pub", "orders", "x", "--trace", "everything"}, Code: exit.Usage, Want: []string{"--trace"}},
	} {
		t.Run(name, func(t *testing.T) {
			out := test.Check(t, posthouse, "--api", url)
			if name == "stalled" && strings.Contains(out, "(any)") {
				t.Errorf("--stalled lists an active link:\n%s", out)
			}
		})
	}
	var all []struct {
		ID    string
		Rates *connectionRates
	}
	if code, out, _ := posthouse.Run("connection", "ls", "--output", "json", "--rate", "1ms", "--api", url); code != 0 ||
		json.Unmarshal([]byte(out), &all) != nil || len(all) != 2 || all[0].ID != "a/17" || all[0].Rates == nil {
		t.Errorf("json: %d %s", code, out)
	}
}

// A trace prints frames until --count, --duration or the end of the connection, and fails if the node reports an error.
func TestTracePrintsFramesUntilItEndsOrFails(t *testing.T) {
	at := time.Now()
	line := func(f admin.Frame) string {
		b, _ := json.Marshal(f)
		return string(b) + "\n"
	}
	transfer := line(admin.Frame{Time: at, From: "client", Channel: 1, Performative: "transfer", Text: "transfer handle=0",
		Payload: 5, PayloadHead: "6162"})
	flow := line(admin.Frame{Time: at, From: "node", Performative: "flow", Text: "flow x=1", Dropped: 1200})
	hang := make(chan struct{})
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/v1/connections/a/1/trace":
			fmt.Fprint(w, transfer, flow, line(admin.Frame{Time: at, Ended: "the connection has closed"}))
		case "/v1/connections/a/2/trace":
			fmt.Fprint(w, transfer, line(admin.Frame{Time: at, Error: "node a is unreachable"}))
		case "/v1/connections/a/3/trace":
			fmt.Fprint(w, transfer)
		case "/v1/connections/a/4/trace":
			fmt.Fprint(w, transfer)
			w.(http.Flusher).Flush()
			select {
			case <-hang:
			case <-r.Context().Done():
			}
		default:
			w.WriteHeader(http.StatusNotFound)
			fmt.Fprint(w, line(admin.Frame{}))
		}
	}))
	defer server.Close()
	defer close(hang)
	first := at.Local().Format("15:04:05.000000") + " client   1 transfer handle=0 payload=(5-bytes) \"ab\"\n"
	for name, test := range map[string]struct {
		args     []string
		code     int
		out, err string
	}{
		"whole": {[]string{"a/1", "--payload"}, 0, first + at.Local().Format("15:04:05.000000") + " node     0 flow x=1\n",
			"-- 1,200 frames skipped: they arrived too fast\n-- the connection has closed\n"},
		"count":     {[]string{"a/1", "--count", "1"}, 0, first, ""},
		"failed":    {[]string{"a/2"}, exit.Failed, first, "posthouse: node a is unreachable\n"},
		"truncated": {[]string{"a/3"}, exit.Failed, first, "posthouse: the node at " + server.URL + " ended the trace: EOF\n"},
		"duration":  {[]string{"a/4", "--duration", "1s"}, 0, first, ""},
		"json":      {[]string{"a/1", "--count", "1", "--output", "json"}, 0, transfer, ""},
	} {
		t.Run(name, func(t *testing.T) {
			code, out, stderr := posthouse.Run(append([]string{"connection", "trace", "--api", server.URL}, test.args...)...)
			stderr = strings.TrimPrefix(stderr, "-- frames from now on\n")
			if code != test.code || out != test.out || stderr != test.err {
				t.Errorf("exit %d\n%s%s\nwant %d\n%s%s", code, out, stderr, test.code, test.out, test.err)
			}
		})
	}
}
