package issuers

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/posthouse/posthouse/router/common/auth"
)

const (
	maxResponseBytes = 256 << 10
	maxURLBytes      = 2048
)

// Source says where an issuer's keys come from.
type Source struct {
	URL string
	CA  string // the CA certificates as PEM; empty for the system's roots
}

func sourceOf(i *auth.Issuer) Source { return Source{URL: i.URL, CA: i.CA} }

// Supplies reports whether issuer i gets its keys from s. The result is false if i is nil.
func (s Source) Supplies(i *auth.Issuer) bool { return i != nil && !i.StaticKeys && sourceOf(i) == s }

// Published holds the keys and endpoints that an issuer publishes.
type Published struct {
	Keys auth.KeySet // not empty
	// Both endpoints are empty unless the issuer publishes an HTTPS URL for each. A Kubernetes issuer publishes neither.
	AuthorizationEndpoint, TokenEndpoint string
}

// Client reads what issuers publish (OpenID Connect Discovery 1.0, section 4).
type Client struct {
	// ServiceAccountDir, if set, is a directory with the files "token" and "ca.crt" of the node's Kubernetes service account.
	// Kubernetes may require that token before it serves its own keys. The files are reread for each fetch that needs them, and
	// are used only to fetch from the issuer of that token.
	ServiceAccountDir string
}

// Fetch returns an issuer's keys and endpoints. It uses only HTTPS, and follows no redirects.
func (c Client) Fetch(ctx context.Context, from Source) (Published, error) {
	// Try without the service account's token and CA first, even if from is the issuer of that token. On managed Kubernetes (EKS,
	// GKE and AKS), that issuer is a public server, whose certificate the account's CA would fail to verify.
	published, anonymousErr := discover(ctx, from, "")
	if anonymousErr == nil {
		return published, nil
	}
	token, ca, err := c.serviceAccountAt(from.URL)
	if err != nil {
		return Published{}, fmt.Errorf("%w; also, auth.service-account-dir is unusable: %w", anonymousErr, err)
	}
	if token == "" {
		return Published{}, anonymousErr
	}
	// When sending the token, trust only the service account's CA. Otherwise anyone who can edit the issuer could configure their
	// own CA, and so obtain the node's token.
	from.CA = ca
	if published, err = discover(ctx, from, token); err != nil {
		return Published{}, fmt.Errorf("with the token and the CA of auth.service-account-dir: %w; without them: %w", err, anonymousErr)
	}
	return published, nil
}

// serviceAccountAt returns the token and CA of the node's service account if the token is from the given issuer. Otherwise it
// returns empty strings.
func (c Client) serviceAccountAt(issuerURL string) (token, ca string, err error) {
	if c.ServiceAccountDir == "" {
		return "", "", nil
	}
	content, err := os.ReadFile(filepath.Join(c.ServiceAccountDir, "token"))
	if err != nil {
		return "", "", err
	}
	token = strings.TrimSpace(string(content))
	if claimed, err := auth.ClaimedIssuer(token); err != nil || claimed != issuerURL {
		return "", "", err
	}
	if content, err = os.ReadFile(filepath.Join(c.ServiceAccountDir, "ca.crt")); err != nil {
		return "", "", err
	}
	return token, string(content), nil
}

func discover(ctx context.Context, from Source, token string) (p Published, _ error) {
	transport := auth.IssuerTransport(from.CA)
	defer transport.CloseIdleConnections()

	location := auth.DiscoveryURL(from.URL)
	body, err := auth.GetFromIssuer(ctx, transport, location, token, maxResponseBytes)
	if err != nil {
		return p, fmt.Errorf("get %s: %w; check the issuer's url and ca", location, err)
	}
	var document struct {
		Issuer        string `json:"issuer"`
		Keys          string `json:"jwks_uri"`
		Authorization string `json:"authorization_endpoint"`
		Token         string `json:"token_endpoint"`
	}
	switch err := json.Unmarshal(body, &document); {
	case err != nil:
		return p, fmt.Errorf("%s is not a discovery document: %w; check the issuer's url", location, err)
	case document.Issuer != from.URL:
		return p, fmt.Errorf("url: the issuer calls itself %.200q, not %q; use exactly its own name", document.Issuer, from.URL)
	case !isHTTPS(document.Keys):
		return p, fmt.Errorf("the issuer's jwks_uri %.200q is not an https URL; correct it, or give keys in the manifest", document.Keys)
	}

	// Send the token to the keys' URL too, even if the URL is on another host, because Kubernetes serves its keys under another
	// host name. This is safe because the issuer itself has named the URL.
	if body, err = auth.GetFromIssuer(ctx, transport, document.Keys, token, maxResponseBytes); err != nil {
		return p, fmt.Errorf("get %.200q: %w", document.Keys, err)
	}
	if p.Keys, err = auth.ParseKeySet(body); err != nil {
		return p, fmt.Errorf("read %.200q: %w", document.Keys, err)
	}
	if isHTTPS(document.Authorization) && isHTTPS(document.Token) {
		p.AuthorizationEndpoint = document.Authorization
		p.TokenEndpoint = document.Token
	}
	return p, nil
}

func isHTTPS(url string) bool { return strings.HasPrefix(url, "https://") && len(url) <= maxURLBytes }
