package console

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/router/common/auth"
)

// maxUserInfoBytes bounds a response of the issuer. A session keeps the claims in memory.
const maxUserInfoBytes = 64 << 10

// fetchUserInfo returns the claims that the issuer's UserInfo endpoint has for the holder of an access token. It looks up the
// endpoint each time, because the cluster does not store it, and people sign in rarely.
func fetchUserInfo(ctx context.Context, issuer *auth.Issuer, accessToken string) (map[string]any, error) {
	ctx, cancel := context.WithTimeout(ctx, exchangeTimeout)
	defer cancel()
	transport := auth.IssuerTransport(issuer.CA)
	defer transport.CloseIdleConnections()
	get := func(url, token string) (object map[string]any, _ error) {
		body, err := auth.GetFromIssuer(ctx, transport, url, token, maxUserInfoBytes)
		if err == nil {
			err = json.Unmarshal(body, &object)
		}
		if err != nil {
			return nil, fmt.Errorf("get a JSON object from %.200q: %w", url, err)
		}
		return object, nil
	}
	discovery, err := get(auth.DiscoveryURL(issuer.URL), "")
	if err != nil {
		return nil, err
	}
	endpoint, _ := discovery["userinfo_endpoint"].(string)
	if !strings.HasPrefix(endpoint, "https://") {
		return nil, fmt.Errorf("the issuer's userinfo_endpoint %.200q is not an https URL", endpoint)
	}
	return get(endpoint, accessToken)
}
