package admin

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"testing"
)

// exchange is an expected query with its response: a RedeliverPage, an *Error, or nil for a broken connection.
type exchange struct {
	query    string
	response any
}

func scriptedClient(t *testing.T, script ...exchange) *Client {
	pending := make(chan exchange, len(script))
	for _, x := range script {
		pending <- x
	}
	close(pending)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		x, ok := <-pending
		if !ok || r.URL.RawQuery != x.query {
			t.Errorf("got the query %q, want %q", r.URL.RawQuery, x.query)
			x.response = ErrInvalid
		}
		switch response := x.response.(type) {
		case nil:
			panic(http.ErrAbortHandler)
		case *Error:
			w.WriteHeader(response.StatusCode())
		}
		_ = json.NewEncoder(w).Encode(x.response)
	}))
	t.Cleanup(server.Close)
	return &Client{URL: server.URL}
}

func TestG17RedeliveryKeepsItsSelectionAndCountAcrossAFailover(t *testing.T) {
	page := func(messages, total, next uint64) RedeliverPage {
		return RedeliverPage{Messages: messages, Total: total, Next: next, ID: 7, Through: 50, Since: "noon"}
	}
	const fixed = "id=7&since=noon&through=50"
	c := scriptedClient(t,
		exchange{"dry-run=true&since=2h", page(30, 100, 0)},
		exchange{fixed, nil}, // it has redelivered 10 messages
		exchange{fixed, ErrUnavailable},
		exchange{fixed, page(10, 120, 21)},
		exchange{"from=21&" + fixed, page(0, 120, 31)},
		exchange{"from=31&" + fixed, page(10, 130, 0)},
	)
	got, err := c.RedeliverAll(t.Context(), RedeliverRequest{Since: "2h"}, nil)
	if want := (Redelivery{Through: 50, Selected: Amount{Messages: 30}, Redelivered: 30}); err != nil || got != want {
		t.Errorf("got %+v, %v; want %+v", got, err, want)
	}
}

func TestG18RedeliveryPreviewStopsWhereTheBacklogIsFull(t *testing.T) {
	page := func(fitting, next uint64, full string) RedeliverPage {
		return RedeliverPage{Messages: 10, Bytes: 100, Fitting: fitting, Next: next, Full: full, ID: 7, Through: 50}
	}
	c := scriptedClient(t,
		exchange{"dry-run=true", page(10, 11, "")},
		exchange{"counted-bytes=100&counted-messages=10&dry-run=true&from=11&id=7&through=50", page(4, 21, "max-bytes")},
		// A smaller message may fit, but the redelivery has ended before it.
		exchange{"counted-bytes=200&counted-messages=20&dry-run=true&from=21&id=7&through=50", page(1, 0, "max-bytes")},
	)
	got, err := c.RedeliverAll(t.Context(), RedeliverRequest{DryRun: true}, nil)
	want := Redelivery{DryRun: true, Through: 50, Selected: Amount{Messages: 30, Bytes: 300}, Redelivered: 14, Remaining: 16, Full: "max-bytes"}
	if err != nil || got != want {
		t.Errorf("got %+v, %v; want %+v", got, err, want)
	}
}
