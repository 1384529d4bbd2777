package target

// There are two kinds of token. The cluster's own API tokens are accepted only by the admin API. An issuer's token (a JWT) is
// short-lived, and is regularly replaced in its file. Settings therefore keeps the path of that file, and each dial and each
// request reads the file again.

import (
	"context"
	"net/http"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/client"
)

// HasToken reports whether the settings have a token of either kind.
func (s *Settings) HasToken() bool { return s.Token != "" || s.TokenFile != "" }

func (s *Settings) hasIssuerToken() bool { return s.TokenFile != "" || auth.IsJWT(string(s.Token)) }

// useIssuerToken makes the target log in with the token in source. user, if not empty, chooses among the users that the token
// matches.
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

// sendWithToken sends r with the token that is currently in the file. While the node is still fetching the issuer's signing key
// (status 503 with Retry-After), r is retried every second.
func (t *Target) sendWithToken(transport http.RoundTripper, r *http.Request) (*http.Response, error) {
	const pause = time.Second
	ctx := r.Context()
	for {
		attempt := r.Clone(ctx)
		if r.GetBody != nil {
			attempt.Body, _ = r.GetBody() // cannot fail, because admin.Client's request bodies are in memory
		}
		// If the file is unreadable while being replaced, keep the command's original token, which may still be valid.
		if token, err := t.currentToken(ctx); err == nil && token != "" {
			attempt.Header.Set("Authorization", "Bearer "+token)
		}
		resp, err := transport.RoundTrip(attempt)
		asksForRetry := err == nil && resp.StatusCode == http.StatusServiceUnavailable && resp.Header.Get("Retry-After") != ""
		deadline, hasDeadline := ctx.Deadline()
		// Stop retrying shortly before the deadline, because the node's error is more useful than a timeout.
		isLast := hasDeadline && time.Until(deadline) < 2*pause
		if !asksForRetry || isLast || !auth.IsJWT(t.Token) {
			return resp, err
		}
		resp.Body.Close()
		tick.Sleep(ctx, pause)
	}
}
