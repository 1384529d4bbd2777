package target

import (
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"testing"
	"time"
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
