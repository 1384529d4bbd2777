package target

import (
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestEachRequestReadsTheTokenFile(t *testing.T) {
	sent := make(chan string, 1)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		sent <- r.Header.Get("Authorization")
		w.Write([]byte("{}"))
	}))
	defer server.Close()
	file := filepath.Join(t.TempDir(), "token")
	target := &Target{URL: &url.URL{Scheme: "http", Host: server.Listener.Addr().String()}, Token: "first", tokenFile: file}
	api := target.OpenAdmin(t.Context(), time.Minute)
	for contents, want := range map[string]string{"second\n": "Bearer second", "": "Bearer first"} {
		if err := os.WriteFile(file, []byte(contents), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := api.Cluster(t.Context()); err != nil {
			t.Fatal(err)
		}
		if got := <-sent; got != want {
			t.Errorf("with %q in the file, the request has %q, want %q", contents, got, want)
		}
	}
}

// fetchingNode asks for a retry until it has the token's key.
type fetchingNode struct{ hasKeyAt time.Time }

func (n fetchingNode) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	if body, _ := io.ReadAll(r.Body); len(body) == 0 {
		w.WriteHeader(http.StatusBadRequest)
	} else if time.Now().Before(n.hasKeyAt) {
		w.Header().Set("Retry-After", "1")
		w.WriteHeader(http.StatusServiceUnavailable)
	}
	w.WriteString(`{"message": "unknown key"}`)
	return w.Result(), nil
}

func TestRequestWaitsForANewKeyWithinItsTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		transport := advisingTransport{fetchingNode{time.Now().Add(15 * time.Second)}, &Target{Token: "eyJhbGciOiJF.eyJ.c"}}
		api := &admin.Client{URL: "https://a", Timeout: 10 * time.Second, HTTPClient: &http.Client{Transport: transport}}
		if _, err := api.Apply(t.Context(), admin.ApplyRequest{}); err == nil || !strings.Contains(err.Error(), "unknown key") {
			t.Errorf("got %v, want the node's reason", err)
		}
		if _, err := api.Apply(t.Context(), admin.ApplyRequest{}); err != nil {
			t.Error(err)
		}
	})
}
