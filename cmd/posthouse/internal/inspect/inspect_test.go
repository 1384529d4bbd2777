package inspect

import (
	"context"
	"errors"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A node rejects malformed and unknown queries, bounds those that run at once, and serves none after Close.
func TestRemoteQueriesAreValidatedAndBounded(t *testing.T) {
	s := newService(Config{Node: &config.Config{Node: "a"}})
	s.handlers["block"] = func(ctx context.Context, _ []byte) ([]byte, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	query := func(op, body string) error {
		done := make(chan error, 1)
		s.serveRemote(op, []byte(body), func(_ []byte, err error) { done <- err })
		return <-done
	}
	if err := query(opPing, "{}"); err != nil {
		t.Errorf("ping: %v", err)
	}
	for op, body := range map[string]string{"dance": "{}", opLinks: "x", opClose: `{"number": "x"}`, opPollTrace: "99"} {
		if _, ok := errors.AsType[*admin.Error](query(op, body)); !ok {
			t.Errorf("%s %s was not rejected", op, body)
		}
	}
	for range maxConcurrentQueries {
		s.serveRemote("block", nil, func([]byte, error) {})
	}
	if query(opPing, "{}") == nil {
		t.Errorf("a query was served while %d others were running", maxConcurrentQueries)
	}
	s.Close()
	if err := query(opPing, "{}"); err == nil || errors.Is(err, context.Canceled) {
		t.Errorf("after Close: got %v, want a refusal", err)
	}
}
