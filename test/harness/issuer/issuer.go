// Package issuer is an OpenID Connect provider for tests. It signs tokens, and serves its discovery document and keys.
package issuer

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"encoding/pem"
	"maps"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
)

// Audience is the default audience of tokens.
const Audience = "posthouse"

// Claims are the claims of a token.
type Claims = map[string]any

// Issuer is safe for concurrent use.
type Issuer struct {
	URL string
	CA  string // PEM
	// Mux lets a test serve /authorize, /token and /userinfo, which the discovery document names.
	Mux *http.ServeMux
	// Down makes every request fail with status 503.
	Down atomic.Bool
	// Fetches counts the answered requests for the keys.
	Fetches atomic.Int64
	// Options add headers to the tokens. Set them before concurrent use.
	Options jose.SignerOptions

	t    testing.TB
	mu   sync.Mutex
	keys []jose.JSONWebKey // private; the last one signs
}

// New returns an issuer that does not listen, for tests with static keys.
func New(t testing.TB) *Issuer {
	i := &Issuer{t: t, URL: "https://issuer.example", Mux: http.NewServeMux()}
	i.Rotate()
	return i
}

// Start returns an issuer that serves HTTPS on loopback until the test ends.
func Start(t testing.TB) *Issuer {
	i := New(t)
	i.Mux.HandleFunc("GET /.well-known/openid-configuration", func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(map[string]string{
			"issuer": i.URL, "jwks_uri": i.URL + "/keys", "authorization_endpoint": i.URL + "/authorize", "token_endpoint": i.URL + "/token",
			"userinfo_endpoint": i.URL + "/userinfo",
		})
	})
	i.Mux.HandleFunc("GET /keys", func(w http.ResponseWriter, _ *http.Request) {
		i.Fetches.Add(1)
		_, _ = w.Write(i.KeySet())
	})
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if i.Down.Load() {
			http.Error(w, "down", http.StatusServiceUnavailable)
			return
		}
		i.Mux.ServeHTTP(w, r)
	}))
	i.URL = "https://" + server.Listener.Addr().String()
	server.StartTLS()
	t.Cleanup(server.Close)
	i.CA = string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
	return i
}

// Rotate adds a key, which signs from now on.
func (i *Issuer) Rotate() {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	i.check(err)
	i.mu.Lock()
	defer i.mu.Unlock()
	i.keys = append(i.keys, jose.JSONWebKey{Key: key, KeyID: rand.Text()[:8], Algorithm: string(jose.ES256), Use: "sig"})
}

// RetireOldKeys removes all keys but the one that signs.
func (i *Issuer) RetireOldKeys() {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.keys = i.keys[len(i.keys)-1:]
}

// KeySet returns the public keys as a JSON Web Key Set.
func (i *Issuer) KeySet() []byte {
	i.mu.Lock()
	defer i.mu.Unlock()
	var set jose.JSONWebKeySet
	for _, key := range i.keys {
		set.Keys = append(set.Keys, key.Public())
	}
	encoded, err := json.Marshal(set)
	i.check(err)
	return encoded
}

// Sign returns a token for Audience that expires in an hour. claims add to that or replace it; a nil value omits a claim.
func (i *Issuer) Sign(claims Claims) string {
	all := Claims{"iss": i.URL, "aud": Audience, "exp": time.Now().Add(time.Hour).Unix()}
	maps.Copy(all, claims)
	maps.DeleteFunc(all, func(_ string, value any) bool { return value == nil })
	i.mu.Lock()
	defer i.mu.Unlock()
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: i.keys[len(i.keys)-1]}, &i.Options)
	i.check(err)
	token, err := jwt.Signed(signer).Claims(all).Serialize()
	i.check(err)
	return token
}

func (i *Issuer) check(err error) {
	if err != nil {
		i.t.Fatalf("test issuer: %v", err)
	}
}
