package cli

import (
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
		if err := c.openAdmin(cmd); err != nil {
			return err
		}
		return explainAPI(c.target, run(cmd, args))
	}
}

// openAdmin sets c.target and c.admin.
func (c *common) openAdmin(cmd *cobra.Command) error {
	// A command's own --user flag hides the global one.
	if f := cmd.LocalNonPersistentFlags().Lookup("user"); f != nil && f.Changed && c.server.passwordFile != "" &&
		fromEnvironment().User == "" {
		return usage("in `%s`, --user is a filter; name the user of --password-file with $POSTHOUSE_USER", cmd.CommandPath())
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
	return nil
}

// explainAPI rewrites or annotates the errors with which the admin API refuses a caller.
func explainAPI(t *target, err error) error {
	switch {
	case errors.Is(err, admin.ErrUnauthenticated) && t.user == "" && t.token == "":
		return fmt.Errorf("%s: %s", t.url, t.loginMissing())
	case errors.Is(err, admin.ErrUnauthenticated):
		return fmt.Errorf("%s: %s", t.url, t.loginRefused())
	case errors.Is(err, admin.ErrForbidden) && (t.user != "" || t.token != ""):
		return fmt.Errorf("%w (`posthouse whoami` shows your roles; an administrator changes them with `posthouse user set`)", err)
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
