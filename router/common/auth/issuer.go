package auth

import (
	"cmp"
	"context"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
)

// DefaultMinSession is the value of Issuer.MinSession if the administrator does not specify a value.
const DefaultMinSession = time.Hour

// Issuer is an identity provider whose signed tokens (JWTs) users can log in with. Several issuers may have the same URL, as
// Kubernetes clusters do, if the keys or the audiences differ.
type Issuer struct {
	URL      string `json:"url"`          // must equal a token's iss claim
	Audience string `json:"audience"`     // must be in a token's aud claim
	CA       string `json:"ca,omitempty"` // CA certificates (PEM) for HTTPS to the issuer; empty: the system's roots

	// Keys verify the issuer's tokens. If StaticKeys is set, an administrator has supplied the keys. Otherwise the cluster
	// fetches them from the issuer, and Keys is empty until the first fetch.
	Keys       KeySet `json:"keys,omitempty"`
	StaticKeys bool   `json:"staticKeys,omitempty"`

	// MinSession is the minimum time after a login for which a connection may stay open, even if its token expires earlier. With
	// zero, the connection is closed when the token expires.
	MinSession time.Duration `json:"minSession,omitempty"`

	// Console is nil if people do not sign in to the console through this issuer. Only cluster members receive this field.
	Console *ConsoleClient `json:"console,omitempty"`
	// The console's sign-in uses these two URLs, which come from the issuer's OpenID Connect discovery document.
	AuthorizationEndpoint string `json:"authorizationEndpoint,omitempty"`
	TokenEndpoint         string `json:"tokenEndpoint,omitempty"`
}

// ConsoleCallbackPath is the path of a ConsoleClient's CallbackURL.
const ConsoleCallbackPath = "/console/callback"

// ConsoleClient is the console's registration as an OAuth client of an issuer.
type ConsoleClient struct {
	ID          string   `json:"id"`
	Secret      string   `json:"secret,omitempty"` // empty if the console is registered without a secret (a public client)
	CallbackURL string   `json:"callbackUrl"`
	Scopes      []string `json:"scopes,omitempty"` // the OAuth scopes to request in addition to "openid"
}

// ConsoleIssuer returns the issuer through which people sign in to the console, or nil. s may be nil. Only one issuer may have a
// ConsoleClient. With two, a malicious issuer could trick the console into sending it an authorization code from the other issuer
// (the mix-up attack of RFC 9700, section 4.4).
func (s *State) ConsoleIssuer() (name string, _ *Issuer) {
	for name, issuer := range cmp.Or(s, noState).Issuers {
		if issuer.Console != nil {
			return name, issuer
		}
	}
	return "", nil
}

// IssuerTransport returns an HTTP transport that trusts ca, the value of Issuer.CA. The caller must call CloseIdleConnections
// afterward, because a hung TLS handshake would otherwise outlive the request.
func IssuerTransport(ca string) *http.Transport {
	transport := &http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true, MaxResponseHeaderBytes: 256 << 10}
	if ca != "" {
		transport.TLSClientConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		transport.TLSClientConfig.RootCAs.AppendCertsFromPEM([]byte(ca))
	}
	return transport
}

// DiscoveryURL returns the location of an issuer's discovery document (OpenID Connect Discovery 1.0, section 4).
func DiscoveryURL(issuerURL string) string {
	return strings.TrimSuffix(issuerURL, "/") + "/.well-known/openid-configuration"
}

// GetFromIssuer returns the body of a successful response of at most maxBytes. token is a bearer token, or empty. It uses the
// transport directly, because an http.Client would follow redirects.
func GetFromIssuer(ctx context.Context, transport *http.Transport, location, token string, maxBytes int) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, location, nil)
	if err != nil {
		return nil, err
	}
	if token != "" {
		req.Header.Set("Authorization", "Bearer "+token)
	}
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	wantsLogin := resp.StatusCode == http.StatusUnauthorized || resp.StatusCode == http.StatusForbidden
	if wantsLogin && token == "" {
		return nil, fmt.Errorf("status %d (for Kubernetes, set auth.service-account-dir on the members)", resp.StatusCode)
	}
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("status %d %s", resp.StatusCode, http.StatusText(resp.StatusCode))
	}
	body, err := io.ReadAll(io.LimitReader(resp.Body, int64(maxBytes)+1))
	if len(body) > maxBytes {
		return nil, fmt.Errorf("the response exceeds %d bytes", maxBytes)
	}
	return body, err
}

// Check validates an issuer and its name.
func (i *Issuer) Check(name string) error {
	switch {
	case !roleName.MatchString(name):
		return fmt.Errorf("name: %.200q is not an issuer name; use up to 64 letters, digits and . _ -", name)
	case !isPlainURL(i.URL, "https"):
		return fmt.Errorf("url: %.200q is not an https URL without a query; use the iss claim of the issuer's tokens", i.URL)
	case i.Audience == "":
		return errors.New("audience: missing; give the aud claim of the tokens that are meant for this cluster, such as posthouse")
	case i.CA != "" && !x509.NewCertPool().AppendCertsFromPEM([]byte(i.CA)):
		return errors.New("ca: no certificate found; give the issuer's CA in PEM format")
	case i.StaticKeys && len(i.Keys) == 0:
		return errors.New("keys: empty; give a JSON Web Key Set, or omit it to fetch the keys from the issuer")
	case i.MinSession < 0:
		return fmt.Errorf("min-session: %s is negative; use 0 to close connections when their tokens expire", i.MinSession)
	case i.Console == nil:
		return nil
	case i.Console.ID == "":
		return errors.New("console-client: missing; give the client ID that the console has at the issuer")
	case !isPlainURL(i.Console.CallbackURL, "https", "http"):
		return fmt.Errorf("console-callback: %.200q is not a URL without a query; give the redirect URI that is registered at the issuer",
			i.Console.CallbackURL)
	case !strings.HasSuffix(i.Console.CallbackURL, ConsoleCallbackPath):
		return fmt.Errorf("console-callback: %.200q is not the console's callback; write https://HOST:PORT%s", i.Console.CallbackURL, ConsoleCallbackPath)
	}
	return nil
}

// isPlainURL reports whether text is a URL with one of the schemes and a host, and without credentials, query or fragment.
func isPlainURL(text string, schemes ...string) bool {
	u, err := url.Parse(text)
	if err != nil || strings.ContainsAny(text, "?#") {
		return false
	}
	return slices.Contains(schemes, u.Scheme) && u.Host != "" && u.User == nil
}

// publicIssuers returns copies of the issuers with only the fields that a router needs to verify tokens. The fields are listed
// explicitly, so that a newly added field is not sent to non-members by accident.
func (s *State) publicIssuers() map[string]*Issuer {
	public := map[string]*Issuer{}
	for name, i := range s.Issuers {
		public[name] = &Issuer{URL: i.URL, Audience: i.Audience, Keys: i.Keys, StaticKeys: i.StaticKeys, MinSession: i.MinSession}
	}
	return public
}

// KeySet holds the public keys that verify an issuer's tokens.
type KeySet []jose.JSONWebKey

const (
	maxIssuerKeys = 32
	minRSABits    = 2048
	maxRSABits    = 8192 // bounds the cost of checking a forged token
)

// ParseKeySet returns the signing keys in a JSON Web Key Set, ordered by ID. Unusable keys are skipped (RFC 7517, section 5).
// ParseKeySet returns an error if no key or more than 32 keys remain, or if the set contains a private or symmetric key.
func ParseKeySet(document []byte) (KeySet, error) {
	var set struct {
		Keys []json.RawMessage `json:"keys"`
	}
	if err := json.Unmarshal(document, &set); err != nil {
		return nil, fmt.Errorf("not a JSON Web Key Set: %w", err)
	}
	var keys KeySet
	for _, encoded := range set.Keys {
		key, err := parseKey(encoded)
		if err != nil {
			continue
		}
		if !key.IsPublic() {
			return nil, fmt.Errorf("key %.100q is private or symmetric; give only public keys", key.KeyID)
		}
		if isSigningKey(key) {
			keys = append(keys, jose.JSONWebKey{Key: key.Key, KeyID: key.KeyID, Algorithm: key.Algorithm})
		}
	}
	if len(keys) == 0 || len(keys) > maxIssuerKeys {
		return nil, fmt.Errorf("the key set has %d usable signing keys; it needs 1 to %d of type EC, Ed25519, or RSA with %d to %d bits",
			len(keys), maxIssuerKeys, minRSABits, maxRSABits)
	}
	slices.SortStableFunc(keys, func(a, b jose.JSONWebKey) int { return strings.Compare(a.KeyID, b.KeyID) })
	return keys, nil
}

// parseKey parses a JSON Web Key without its certificates and their thumbprints. They are never used, but the JOSE library would
// refuse the key if it could not parse them, as with a certificate whose serial number is negative.
func parseKey(encoded []byte) (key jose.JSONWebKey, err error) {
	var members map[string]json.RawMessage
	if err := json.Unmarshal(encoded, &members); err != nil {
		return key, err
	}
	maps.DeleteFunc(members, func(name string, _ json.RawMessage) bool { return strings.HasPrefix(name, "x5") })
	if encoded, err = json.Marshal(members); err == nil {
		err = key.UnmarshalJSON(encoded)
	}
	return key, err
}

func isSigningKey(key jose.JSONWebKey) bool {
	if public, ok := key.Key.(*rsa.PublicKey); ok {
		if bits := public.N.BitLen(); bits < minRSABits || bits > maxRSABits {
			return false
		}
	}
	return key.Valid() && (key.Use == "" || key.Use == "sig")
}

// Equal reports whether two sets have the same keys in the same order.
func (k KeySet) Equal(other KeySet) bool { return slices.EqualFunc(k, other, sameKey) }

func sameKey(a, b jose.JSONWebKey) bool {
	return a.KeyID == b.KeyID && a.Algorithm == b.Algorithm && reflect.DeepEqual(a.Key, b.Key)
}

// Binding lets the holders of matching JWTs log in as a user. A user's bindings are in User.Logins.
type Binding struct {
	Issuer string `json:"issuer"` // a name in State.Issuers
	// Claim is a name such as "sub" or "groups", or a path such as "realm_access.roles" or "kubernetes.io.namespace".
	Claim string `json:"claim"`
	// Value must equal the claim. If the claim is a list, Value must equal an element. If Claim is "scope" or "scp", Value must
	// equal one of the claim's space-separated words.
	Value string `json:"value"`
}

const maxBindingBytes = 512

// Check validates a binding against the issuers of s.
func (b Binding) Check(s *State) error {
	switch {
	case s.Issuers[b.Issuer] == nil:
		return fmt.Errorf("issuer: %.200q does not exist; see `posthouse issuer ls`", b.Issuer)
	case b.Claim == "" || len(b.Claim) > maxBindingBytes:
		return fmt.Errorf("claim: %.200q is not a claim name; use 1 to %d bytes, such as sub or groups", b.Claim, maxBindingBytes)
	case b.Value == "" || len(b.Value) > maxBindingBytes:
		return fmt.Errorf("value: %.200q cannot be matched; give the claim's exact value, of 1 to %d bytes", b.Value, maxBindingBytes)
	}
	return nil
}

func (b Binding) matches(claims map[string]any) bool {
	if b.Claim == "email" && !emailIsVerified(claims) {
		return false
	}
	switch claim := findClaim(claims, b.Claim).(type) {
	case string:
		if b.Claim == "scope" || b.Claim == "scp" {
			return slices.Contains(strings.Fields(claim), b.Value)
		}
		return claim == b.Value
	case []any:
		return slices.Contains(claim, any(b.Value))
	}
	return false
}

// emailIsVerified reports whether the issuer asserts that the email claim is verified. A binding on "email" requires this,
// because some issuers let anyone enter any address. Some issuers send email_verified as a string instead of a boolean.
func emailIsVerified(claims map[string]any) bool {
	verified := claims["email_verified"]
	return verified == true || verified == "true"
}

// findClaim returns the claim at a dotted path, or nil. A claim's name may itself contain dots, as in "kubernetes.io", so
// findClaim splits the path at the first dot whose prefix names a nested object.
func findClaim(claims map[string]any, path string) any {
	if claim, ok := claims[path]; ok {
		return claim
	}
	for i, c := range path {
		if c != '.' {
			continue
		}
		if nested, ok := claims[path[:i]].(map[string]any); ok {
			return findClaim(nested, path[i+1:])
		}
	}
	return nil
}
