package target

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// CheckUserFilter catches users who mistake a command's own --user flag, which is a filter, for the login. It returns a usage
// error if that filter and a password are given, but no login name.
func (f *Flags) CheckUserFilter(cmd *cobra.Command) error {
	env := fromEnvironment()
	switch filter := cmd.LocalNonPersistentFlags().Lookup("user"); {
	case filter == nil || !filter.Changed || env.User != "" || f.User != "":
	case f.PasswordFile != "":
		return exit.Usagef("in `%s`, --user is a filter; name the user of --password-file with $POSTHOUSE_USER", cmd.CommandPath())
	case env.Password != "" && env.Token == "" && f.tokenFile == "" && !strings.Contains(f.API+env.API, "@"):
		return exit.Usagef("in `%s`, --user is a filter; name the user of $POSTHOUSE_PASSWORD with $POSTHOUSE_USER", cmd.CommandPath())
	}
	return nil
}

// OpenAdmin returns an admin API client whose requests take at most timeout. If t has several nodes, OpenAdmin probes them for a
// node that is ready, and sets t.URL to the chosen node.
func (t *Target) OpenAdmin(ctx context.Context, timeout time.Duration) *admin.Client {
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.TLSClientConfig = t.tlsConfig
	client := &admin.Client{URL: t.URL.String(), User: t.User, Password: t.Password, Token: t.Token, Timeout: timeout,
		HTTPClient: &http.Client{
			Transport: advisingTransport{transport, t},
			// Do not follow redirects, which could take the credentials from https:// to http://.
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		}}
	if len(t.nodes) > 1 {
		// If no node responds, keep the first node, so that the command's own request fails and reports why.
		t.URL = cmp.Or(chooseNode(ctx, *client, t.nodes), t.URL)
		client.URL = t.URL.String()
	}
	return client
}

// HasLevel reports whether a user has a built-in role of at least the given level. Commands use HasLevel to skip optional
// requests that would be refused, because the node records each refused request in its audit log.
func HasLevel(user admin.Identity, wanted auth.Level) bool {
	suffices := func(role string) bool {
		level, _ := auth.BuiltInRole(role)
		return level >= wanted
	}
	isUnrestricted := !user.LoginRequired && user.User == auth.Anonymous
	return isUnrestricted || slices.ContainsFunc(user.Roles, suffices)
}

// Nodes returns the URLs of the target's nodes, without a login. The caller must not modify the result.
func (t *Target) Nodes() []*url.URL { return t.nodes }

// PeerURL returns the URL for a HOST:PORT that another node has reported. The user did not choose that address, so it may not be
// safe to send credentials there. If the target has a login, PeerURL fails unless one of these holds:
//
//   - The user has configured a CA that will verify the peer.
//   - The peer and all of the target's nodes are on loopback addresses.
func (t *Target) PeerURL(address string) (string, error) {
	peer := &url.URL{Scheme: t.URL.Scheme, Host: address}
	staysLocal := !isRemote(peer) && !slices.ContainsFunc(t.nodes, isRemote)
	hasLogin := t.User != "" || t.Token != ""
	if hasLogin && !t.hasOwnCA && !staysLocal {
		return "", fmt.Errorf("login withheld from %s, because no CA of yours vouches for it; if you trust it, "+
			"add it to --api, or to the context's addresses if the login is saved there", peer)
	}
	return peer.String(), nil
}

// ExplainAPI adds advice to login errors, permission errors and timeouts from the admin API. Other errors are returned unchanged.
func (t *Target) ExplainAPI(err error) error {
	switch {
	case errors.Is(err, admin.ErrUnauthenticated) && t.User == "" && t.Token == "":
		return fmt.Errorf("%s: %s", t.URL, t.loginMissing())
	case errors.Is(err, admin.ErrUnauthenticated) && auth.IsJWT(t.Token):
		// Keep the node's error, which says why the JWT was refused, such as a wrong audience or several matching users.
		return fmt.Errorf("%s: login failed: %w", t.URL, err)
	case errors.Is(err, admin.ErrUnauthenticated):
		return fmt.Errorf("%s: %s", t.URL, t.loginRefused())
	case errors.Is(err, admin.ErrForbidden) && (t.User != "" || t.Token != ""):
		return fmt.Errorf("%w (`posthouse whoami` shows your roles; an administrator changes them with `posthouse user set`)", err)
	case errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("%s did not respond within --timeout; most commands need a quorum of the nodes to be running "+
			"and able to reach each other (see `posthouse cluster status`)", t.URL)
	}
	return err
}

// advisingTransport adds the latest token to each request (a token file can change while a command runs), and adds advice to
// connection errors.
type advisingTransport struct {
	next   http.RoundTripper
	target *Target
}

func (a advisingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := a.target.sendWithToken(a.next, r)
	if err != nil {
		return nil, a.target.explainConnect(err)
	}
	// Detect plain HTTP sent to a TLS port. A net/http TLS listener answers such a request with status 400 in HTTP/1.0.
	if resp.StatusCode == http.StatusBadRequest && !resp.ProtoAtLeast(1, 1) {
		defer resp.Body.Close()
		if body, _ := io.ReadAll(io.LimitReader(resp.Body, 256)); strings.Contains(string(body), "HTTPS server") {
			return nil, errors.New("this port requires TLS; begin --api with https://")
		}
		return nil, errors.New(resp.Status)
	}
	return resp, nil
}
