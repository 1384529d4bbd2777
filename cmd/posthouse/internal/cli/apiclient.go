package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// offline is the annotation of a command that needs no node, although the other commands of its group do.
const offline = "offline"

// useAdminAPI makes cmd, or the commands under it, set c.admin before they run and explain refused logins.
func (c *common) useAdminAPI(cmd *cobra.Command) {
	for _, sub := range cmd.Commands() {
		c.useAdminAPI(sub)
	}
	if cmd.HasSubCommands() || cmd.Annotations[offline] != "" {
		return
	}
	run := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		err := c.openAdmin(cmd)
		loginFailed := errors.Is(err, errNoUser)
		if err == nil {
			err = run(cmd, args)
			loginFailed = errors.Is(err, admin.ErrUnauthenticated)
			err = explainAPI(c.target, err)
		}
		if loginFailed && c.server.passwordFile != "" && cmd.Flags().Lookup("password-stdin") != nil {
			return fmt.Errorf("%w; --password-file is for your own login, so pass the new password with --password-stdin < FILE", err)
		}
		return err
	}
}

// checkUserFilter refuses a password that was probably meant for the user in a command's own --user flag, which hides
// the global one.
func (c *common) checkUserFilter(cmd *cobra.Command) error {
	env := fromEnvironment()
	switch f := cmd.LocalNonPersistentFlags().Lookup("user"); {
	case f == nil || !f.Changed || env.User != "" || c.server.User != "":
	case c.server.passwordFile != "":
		return usage("in `%s`, --user is a filter; name the user of --password-file with $POSTHOUSE_USER", cmd.CommandPath())
	case env.Password != "" && env.Token == "" && c.server.tokenFile == "" && !strings.Contains(c.server.API+env.API, "@"):
		return usage("in `%s`, --user is a filter; name the user of $POSTHOUSE_PASSWORD with $POSTHOUSE_USER", cmd.CommandPath())
	}
	return nil
}

// openAdmin sets c.target and c.admin.
func (c *common) openAdmin(cmd *cobra.Command) error {
	if err := c.checkUserFilter(cmd); err != nil {
		return err
	}
	if err := c.selectTarget(cmd, adminProtocol); err != nil {
		return err
	}
	t := c.target
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.TLSClientConfig = t.tlsConfig
	c.admin = &admin.Client{URL: t.url.String(), User: t.user, Password: t.password, Token: t.token, Timeout: c.timeout,
		HTTPClient: &http.Client{
			Transport: advisingTransport{transport, t},
			// A redirect could take the credentials from https:// to http://.
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		}}
	if len(t.nodes) > 1 {
		// If no node responds, the command's own request reports why.
		t.url = cmp.Or(chooseNode(cmd.Context(), *c.admin, t.nodes), t.url)
		c.admin.URL = t.url.String()
	}
	return nil
}

// explainAPI rewrites or annotates the errors with which the admin API refuses a caller, and timeouts.
func explainAPI(t *target, err error) error {
	switch {
	case errors.Is(err, admin.ErrUnauthenticated) && t.user == "" && t.token == "":
		return fmt.Errorf("%s: %s", t.url, t.loginMissing())
	case errors.Is(err, admin.ErrUnauthenticated):
		return fmt.Errorf("%s: %s", t.url, t.loginRefused())
	case errors.Is(err, admin.ErrForbidden) && (t.user != "" || t.token != ""):
		return fmt.Errorf("%w (`posthouse whoami` shows your roles; an administrator changes them with `posthouse user set`)", err)
	case errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("%s did not respond within --timeout; most commands need a quorum of the nodes to be running "+
			"and able to reach each other (see `posthouse cluster status`)", t.url)
	}
	return err
}

// advisingTransport adds advice to connection errors.
type advisingTransport struct {
	next   http.RoundTripper
	target *target
}

func (a advisingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := a.next.RoundTrip(r)
	if err != nil {
		return nil, a.target.explainConnect(err)
	}
	// A TLS port of net/http responds to plain HTTP with this status, in HTTP/1.0.
	if resp.StatusCode == http.StatusBadRequest && !resp.ProtoAtLeast(1, 1) {
		defer resp.Body.Close()
		if body, _ := io.ReadAll(io.LimitReader(resp.Body, 256)); strings.Contains(string(body), "HTTPS server") {
			return nil, errors.New("this port requires TLS; begin --api with https://")
		}
		return nil, errors.New(resp.Status)
	}
	return resp, nil
}

// subscriptionRef refers to a subscription. owner may be empty if the name is unique.
func subscriptionRef(name, owner string) admin.SubscriptionRef {
	return admin.SubscriptionRef{Name: name, Owner: owner}
}
