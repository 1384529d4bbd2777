package issuers

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/issuer"
)

// addRealm serves a further discovery document, and returns its source.
func addRealm(i *issuer.Issuer, name, keysURL string) Source {
	url := i.URL + "/" + name
	i.Mux.HandleFunc("/"+name+"/", func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `{"issuer": %q, "jwks_uri": %q}`, url, keysURL)
	})
	return Source{URL: url, CA: i.CA}
}

func TestFetchRefusesWhatItCannotTrust(t *testing.T) {
	i := issuer.Start(t)
	i.Mux.Handle("/moved", http.RedirectHandler("/keys", http.StatusFound))
	i.Mux.HandleFunc("/empty", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, `{"keys": []}`) })
	i.Mux.HandleFunc("/large", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintf(w, "%300000s", i.KeySet()) })
	for want, from := range map[string]Source{
		"unknown authority":   {URL: i.URL},
		"calls itself":        {URL: i.URL + "/", CA: i.CA},
		"is not an https URL": addRealm(i, "a", "http://127.0.0.1:1/keys"),
		"status 302":          addRealm(i, "b", i.URL+"/moved"),
		"0 usable":            addRealm(i, "c", i.URL+"/empty"),
		"exceeds":             addRealm(i, "d", i.URL+"/large"),
	} {
		if _, err := (Client{}).Fetch(t.Context(), from); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestServiceAccountTokenGoesOnlyToItsIssuer(t *testing.T) {
	i := issuer.Start(t)
	own := addRealm(i, "own", i.URL+"/guarded")
	other := addRealm(i, "other", i.URL+"/guarded")
	token := i.Sign(issuer.Claims{"iss": own.URL})
	i.Mux.HandleFunc("/guarded", func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "Bearer "+token {
			w.WriteHeader(http.StatusForbidden)
		}
		_, _ = w.Write(i.KeySet())
	})
	client := Client{ServiceAccountDir: t.TempDir()}
	write := func(name, content string) {
		if err := os.WriteFile(filepath.Join(client.ServiceAccountDir, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	fails := func(from Source, want string) {
		t.Helper()
		if _, err := client.Fetch(t.Context(), from); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}

	fails(own, "auth.service-account-dir is unusable")
	if p, err := client.Fetch(t.Context(), Source{URL: i.URL, CA: i.CA}); err != nil || p.TokenEndpoint != i.URL+"/token" {
		t.Errorf("an issuer that needs no token: got %v, %v", p, err)
	}
	write("token", token+"\n")
	write("ca.crt", i.CA)
	if p, err := client.Fetch(t.Context(), Source{URL: own.URL}); err != nil || len(p.Keys) != 1 {
		t.Errorf("got %v, %v", p, err)
	}
	fails(other, "status 403")
	write("ca.crt", "another CA than the manifest's")
	fails(own, "unknown authority")

	write("token", i.Sign(nil))
	if _, err := client.Fetch(t.Context(), Source{URL: i.URL, CA: i.CA}); err != nil {
		t.Errorf("the account's issuer is public, as at EKS: %v", err)
	}
}
