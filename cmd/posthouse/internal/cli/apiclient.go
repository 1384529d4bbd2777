package cli

import (
	"fmt"
	"net/http"
	"net/url"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// usesAPI is the annotation of top-level commands that use the admin API, with their subcommands.
const usesAPI = "admin-api"

// openAdmin checks --api and sets c.admin, if cmd uses the admin API.
func (c *common) openAdmin(cmd *cobra.Command) error {
	top := cmd
	for top.HasParent() && top.Parent().HasParent() {
		top = top.Parent()
	}
	if top.Annotations[usesAPI] == "" || cmd.HasSubCommands() {
		return nil
	}
	if u, err := url.Parse(c.api); err != nil || u.Host == "" {
		return usage("--api: invalid URL %q; write http://HOST:PORT", c.api)
	}
	c.admin = &admin.Client{URL: c.api, Timeout: c.timeout, HTTPClient: &http.Client{Transport: advisingTransport{}}}
	return c.checkAPI()
}

// advisingTransport adds advice to connection errors.
type advisingTransport struct{}

func (advisingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := http.DefaultTransport.RoundTrip(r)
	if err != nil {
		err = fmt.Errorf("%w (is it running? --api or $POSTHOUSE_API selects another node)", err)
	}
	return resp, err
}

// subscriptionRef refers to a subscription. owner may be empty if the name is unique.
func subscriptionRef(name, owner string) admin.SubscriptionRef {
	return admin.SubscriptionRef{Name: name, Owner: owner}
}
