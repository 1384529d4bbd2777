package admin

import (
	"context"
	"fmt"
	"net/http"
	"time"
)

// PathIssuers is the path of the token issuers. To change the issuers, apply a manifest.
const PathIssuers = "/v1/issuers"

// Issuer is an identity provider whose tokens (JWTs) users can log in with.
type Issuer struct {
	Name       string     `json:"name" doc:"The issuer's name."`
	URL        string     `json:"url" doc:"The iss claim of its tokens."`
	Audience   string     `json:"audience" doc:"The aud claim that a token must have."`
	Keys       []string   `json:"keys" doc:"The IDs of the keys in use."`
	StaticKeys bool       `json:"staticKeys,omitempty" doc:"The keys come from the manifest, and are not fetched."`
	FetchedAt  *time.Time `json:"fetchedAt,omitempty" doc:"The last successful fetch. Absent if the current meta leader has had none."`
	Error      string     `json:"error,omitempty" doc:"Why the latest fetch has failed."`
}

// Issuers lists the issuers, sorted by name.
func (c *Client) Issuers(ctx context.Context) ([]Issuer, error) {
	return call[[]Issuer](ctx, c, http.MethodGet, PathIssuers, nil)
}

// ManifestIssuer is an issuer in a manifest.
type ManifestIssuer struct {
	Name       string `json:"name" doc:"The issuer's name."`
	URL        string `json:"url" doc:"The iss claim of its tokens."`
	Audience   string `json:"audience" doc:"The aud claim that a token must have."`
	CA         Secret `json:"ca,omitzero" doc:"PEM certificates that verify the issuer."`
	Keys       Secret `json:"keys,omitzero" doc:"A JSON Web Key Set. If it is absent, the keys are fetched."`
	MinSession string `json:"minSession,omitempty" doc:"How long a connection lasts even if its token expires earlier. The default is 1h."`

	ConsoleClient   string   `json:"consoleClient,omitempty" doc:"The console's client ID at the issuer."`
	ConsoleSecret   Secret   `json:"consoleSecret,omitzero" doc:"That client's secret."`
	ConsoleCallback string   `json:"consoleCallback,omitempty" doc:"That client's redirect URI."`
	ConsoleScopes   []string `json:"consoleScopes,omitempty" doc:"The scopes that the console requests besides openid."`
}

// Login lets the holder of an issuer's token log in as a user, if the token's Claim has the given Value.
type Login struct {
	Issuer string `json:"issuer" doc:"The issuer's name."`
	Claim  string `json:"claim" doc:"A claim such as sub or groups, or a dotted path."`
	Value  string `json:"value" doc:"The claim's value, or one of its elements."`
}

// String returns a text such as "corp: groups=sre".
func (l Login) String() string { return fmt.Sprintf("%s: %s=%s", l.Issuer, l.Claim, l.Value) }
