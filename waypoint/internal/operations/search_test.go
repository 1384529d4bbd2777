package operations

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestRiskOrderPutsTheMostUrgentSubscriptionsFirst(t *testing.T) {
	want := []summary{
		{ID: 1, Used: 1, Limit: "max-messages"},
		{ID: 2, Used: .1, Limit: "max-bytes", TimeToLimitSeconds: 60},
		{ID: 3, Used: .5, Limit: "max-messages", TimeToLimitSeconds: 3600},
		{ID: 4, Used: .01, Limit: "max-age", TimeToLimitSeconds: 2 * 24 * 3600},
		{ID: 5, Used: .05, Limit: "max-age", TimeToLimitSeconds: 25 * 24 * 3600},
		{ID: 6, Used: .8},
		{ID: 7},
	}
	got := slices.Clone(want)
	slices.Reverse(got)
	if slices.SortFunc(got, func(x, y summary) int { return searchOrders["risk"](&x, &y) }); !slices.Equal(got, want) {
		t.Errorf("got %+v", got)
	}
}

func TestOnlyALargeIndexIsCachedAndRefreshed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var x subscriptionIndex
		var scans, size atomic.Int64
		errScan := errors.New("no quorum")
		get := func() (waited time.Duration, err error) {
			start := time.Now()
			_, err = x.get(t.Context(), func(context.Context) ([]summary, error) {
				scans.Add(1)
				time.Sleep(time.Second)
				if size.Load() < 0 {
					return nil, errScan
				}
				return make([]summary, size.Load()), nil
			})
			synctest.Wait()
			return time.Since(start), err
		}
		expect := func(what string, wait time.Duration, totalScans int64, wantErr error) {
			t.Helper()
			if waited, err := get(); waited != wait || scans.Load() != totalScans || err != wantErr {
				t.Fatalf("%s: waited %v, %d scans, error %v", what, waited, scans.Load(), err)
			}
		}
		size.Store(largeIndex)
		expect("small", time.Second, 1, nil)
		size.Store(largeIndex + 1)
		expect("a small index is not cached", time.Second, 2, nil)
		expect("a large index is cached", 0, 2, nil)
		time.Sleep(10 * time.Second)
		expect("it is refreshed in the background", 0, 3, nil)
		expect("by one scan at a time", 0, 3, nil)
		time.Sleep(indexLifetime + 2*time.Second)
		expect("an unused index is released", time.Second, 4, nil)

		size.Store(-1)
		time.Sleep(10 * time.Second)
		expect("a refresh starts to fail", 0, 5, nil)
		time.Sleep(2 * time.Second)
		expect("the failure is not hidden", time.Second, 6, errScan)
	})
}

func TestSearchRefusesTooManyWords(t *testing.T) {
	var a Admin
	a.index.latest = &indexSnapshot{rows: []summary{{Name: "billing"}}}
	a.index.running = a.index.latest // so that no scan starts
	text := strings.Repeat("bill ", maxSearchWords)
	if result, err := a.Search(t.Context(), admin.SearchRequest{Text: text}); err != nil || result.Matches != 1 {
		t.Errorf("at the bound: got %d matches, %v; want 1", result.Matches, err)
	}
	if _, err := a.Search(t.Context(), admin.SearchRequest{Text: text + "bill"}); !errors.Is(err, admin.ErrInvalid) {
		t.Errorf("above the bound: got %v, want a refusal", err)
	}
}

func TestSearchMatchesEveryBlockedReason(t *testing.T) {
	s := admin.Subscription{Name: "billing", BlockedReasons: []admin.BlockedReason{{Reason: "full"}, {Reason: "no-consumer"}}}
	for word, want := range map[string]bool{"full": true, "no-consumer": true, "paused": false} {
		if got := containsAll(new(s.Summary()), []string{word}); got != want {
			t.Errorf("search for %s: got %t, want %t", word, got, want)
		}
	}
}

// A search for the type queue must find the same queues as `posthouse queue ls`.
func TestSearchForQueuesFindsQueuesWithBindings(t *testing.T) {
	var rows []summary
	for _, s := range []admin.Subscription{
		{ID: 1, Name: "jobs", Owner: admin.QueueOwner, Queue: true},
		{ID: 2, Name: "bound", Owner: "shop", Shared: true, Bound: true},
		{ID: 3, Name: "billing", Owner: "shop", Shared: true},
	} {
		rows = append(rows, s.Summary())
	}
	var a Admin
	a.index.latest = &indexSnapshot{rows: rows}
	a.index.running = a.index.latest // so that no scan starts
	result, err := a.Search(t.Context(), admin.SearchRequest{Type: "queue"})
	if err != nil || !slices.Equal(result.Rows, rows[:2]) {
		t.Errorf("got %+v, %v; want the queues jobs and bound", result.Rows, err)
	}
}
