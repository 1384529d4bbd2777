package httpapi

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG15OneUserLeavesRequestSlots(t *testing.T) {
	t.Run("a monitor", func(t *testing.T) { testRequestFlood(t, auth.Monitor, admin.PathNode, maxRequestsPerUser) })
	t.Run("a monitor's lists", func(t *testing.T) { testRequestFlood(t, auth.Monitor, admin.PathSubscriptions, maxCostlyPerUser) })
	t.Run("an application", func(t *testing.T) { testRequestFlood(t, auth.LoggedIn, admin.PathSearch, maxCostlyPerUser) })
}

func testRequestFlood(t *testing.T, level auth.Level, path string, wantRunning int64) {
	synctest.Test(t, func(t *testing.T) {
		a := newAdmission(Config{ProtectedRequests: maxRequests, Protect: func(context.Context) func() { return func() {} }})
		a.levelOf = func(string) auth.Level { return level }
		request := func(user string, work func()) int {
			w := httptest.NewRecorder()
			a.serve(w, httptest.NewRequest(http.MethodGet, path, nil), user, func(http.ResponseWriter, *http.Request) { work() })
			return w.Code
		}
		var flood sync.WaitGroup
		var started, served atomic.Int64
		finish := make(chan struct{})
		hold := func() {
			started.Add(1)
			<-finish
		}
		for range 2 * maxRequests {
			flood.Go(func() {
				if request("mallory", hold) == http.StatusOK {
					served.Add(1)
				}
			})
		}
		synctest.Wait()
		if started.Load() != wantRunning {
			t.Errorf("%d of mallory's requests run at once, want %d", started.Load(), wantRunning)
		}
		if status := request("alice", func() {}); status != http.StatusOK {
			t.Errorf("alice's request: status %d", status)
		}
		close(finish)
		flood.Wait()
		if served.Load() != 2*maxRequests {
			t.Errorf("%d of mallory's %d requests were served in the end", served.Load(), 2*maxRequests)
		}
	})
}

func TestG15UnreadScrapesBlockNoOther(t *testing.T) {
	registry := prometheus.NewRegistry()
	const name = "depth"
	gauge := prometheus.NewGauge(prometheus.GaugeOpts{Name: name})
	registry.MustRegister(gauge)
	s := NewScrapes(registry).(*scrapes)
	var unread []*metricsPage
	for range 20 {
		page := s.open()
		page.gzipped = make([]byte, maxPageBytes/4)
		unread = append(unread, page)
	}
	gauge.Set(7)
	w := httptest.NewRecorder()
	s.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	if !strings.Contains(w.Body.String(), name+" 7\n") {
		t.Errorf("the scrape lacks the current value: %d %s", w.Code, w.Body)
	}
	for i, page := range unread {
		if evicted := page.evicted.Err() != nil; evicted != (i < len(unread)-3) {
			t.Errorf("page %d: evicted is %t; only the last three fit", i, evicted)
		}
	}
}
