//go:build e2e

package system

import (
	"bytes"
	"cmp"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// withRenamedFields lets api read the subscriptions of the frozen commit, which calls the field "recoverable" "kept".
// The checks read no other field that was renamed before 0.1.0. Delete this file once cluster.PreviousRelease is a release.
func withRenamedFields(api *admin.Client) *admin.Client {
	client := *cmp.Or(api.HTTPClient, http.DefaultClient)
	client.Transport = renamingTransport{cmp.Or(client.Transport, http.DefaultTransport)}
	api.HTTPClient = &client
	return api
}

type renamingTransport struct{ next http.RoundTripper }

func (t renamingTransport) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := t.next.RoundTrip(request)
	if err != nil || !strings.HasPrefix(request.URL.Path, "/v1/subscriptions") {
		return response, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return nil, err
	}
	body = bytes.ReplaceAll(body, []byte(`"kept":`), []byte(`"recoverable":`))
	response.Body = io.NopCloser(bytes.NewReader(body))
	response.ContentLength = int64(len(body))
	return response, nil
}

func TestRenamedFieldOfTheFrozenCommitIsRead(t *testing.T) {
	frozen := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"name":"kept","kept":{"messages":3}}`)
	}))
	defer frozen.Close()
	s, err := withRenamedFields(&admin.Client{URL: frozen.URL}).Subscription(t.Context(), admin.SubscriptionRef{Name: "kept"})
	if err != nil || s.Name != "kept" || s.Recoverable.Messages != 3 {
		t.Errorf("got the subscription %q with %d recoverable messages, error %v", s.Name, s.Recoverable.Messages, err)
	}
}
