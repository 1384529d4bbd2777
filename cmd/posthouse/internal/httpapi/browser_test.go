package httpapi

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
)

func TestBrowserGuardRefusesForeignOriginsAndHosts(t *testing.T) {
	cfg := &config.Config{}
	cfg.Admin.Hosts = []string{"Posthouse.example.com"}
	guard := newBrowserGuard(cfg, func() []string { return []string{"d.example.com:7100"} })
	handler := guarded(guard.checkAdmin, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	loopback := context.WithValue(t.Context(), http.LocalAddrContextKey, &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	for _, test := range []struct {
		url, header, value string
		allowed            bool
	}{
		{"http://127.0.0.1:8672/v1/subscriptions", "", "", true},
		{"http://[::1]:8672/v1/subscriptions", "", "", true},
		{"http://localhost:8672/v1/subscriptions", "Origin", "http://localhost:8672", true},
		{"http://localhost:8672/v1/subscriptions", "Sec-Fetch-Site", "none", true},
		{"http://posthouse.example.com./v1/subscriptions", "", "", true},
		{"http://d.example.com:8672/v1/subscriptions", "", "", true},
		{"http://scraper.example/metrics", "", "", true},
		{"http://probe.example/readyz", "", "", true},
		{"http://localhost:8672/v1/subscriptions", "Origin", "https://evil.example", false},
		{"http://localhost:8672/v1/subscriptions", "Origin", "http://localhost:3000", false},
		{"http://localhost:8672/v1/subscriptions", "Origin", "null", false},
		{"http://localhost:8672/v1/subscriptions", "Sec-Fetch-Site", "cross-site", false},
		{"http://evil.example:8672/v1/subscriptions", "Origin", "http://evil.example:8672", false},
		{"http://127.0.0.1.evil.example/v1/subscriptions", "", "", false},
		{"http://evil.example:8672/amqp", "Origin", "http://evil.example:8672", false},
	} {
		r := httptest.NewRequestWithContext(loopback, http.MethodPost, test.url, nil)
		if test.header != "" {
			r.Header.Set(test.header, test.value)
		}
		w := httptest.NewRecorder()
		if handler.ServeHTTP(w, r); (w.Code == http.StatusOK) != test.allowed {
			t.Errorf("%+v: status %d: %s", test, w.Code, w.Body)
		}
	}
}
