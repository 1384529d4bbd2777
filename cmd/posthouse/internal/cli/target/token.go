package target

// A token is either one of the cluster's own API tokens, which only the admin API accepts, or an issuer's. An issuer's token
// expires soon and is replaced in its file. So settings keep that file's path, and each dial and request reads it again.

import (
	"context"
	"net/http"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/waypoint/client"
)

// HasToken reports whether the settings have a token of either kind.
func (s *Settings) HasToken() bool { return s.Token != "" || s.TokenFile != "" }

func (s *Settings) hasIssuerToken() bool { return s.TokenFile != "" || isIssuerToken(string(s.Token)) }

// isIssuerToken reports whether a token has the three parts of a signed JWT.
func isIssuerToken(token string) bool { return strings.Count(token, ".") == 2 }

// useIssuerToken logs in with the token of source. user chooses among the users that the token matches, and can be empty.
func (t *Target) useIssuerToken(source *Settings, user string) (err error) {
	if !t.TLS {
		return exit.Usagef("an issuer's token needs TLS: begin %s with %s://", t.protocol.flag, t.protocol.secure)
	}
	token := source.Token
	if source.TokenFile != "" {
		token, err = readSecretFile("token-file "+source.TokenFile, source.TokenFile)
	}
	t.User = user
	t.Token = string(token)
	t.tokenFile = source.TokenFile
	t.SecretContext = source.context
	return err
}

// currentToken returns the token for a dial or a request.
func (t *Target) currentToken(ctx context.Context) (string, error) {
	if t.tokenFile == "" {
		return t.Token, nil
	}
	return client.TokenFile(t.tokenFile)(ctx)
}

// withCurrentToken returns r with the token that is in the file now.
func (t *Target) withCurrentToken(r *http.Request) *http.Request {
	token, err := t.currentToken(r.Context())
	if err != nil || token == "" {
		// There is no token, or its file is being replaced. The one that the command began with may still be valid.
		return r
	}
	r = r.Clone(r.Context())
	r.Header.Set("Authorization", "Bearer "+token)
	return r
}
