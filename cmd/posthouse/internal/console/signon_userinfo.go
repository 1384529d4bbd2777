package console

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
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
	client := issuerClient(issuer)
	defer client.CloseIdleConnections()
	discovery, err := getObject(ctx, client, strings.TrimSuffix(issuer.URL, "/")+"/.well-known/openid-configuration", "")
	if err != nil {
		return nil, err
	}
	endpoint, _ := discovery["userinfo_endpoint"].(string)
	if !strings.HasPrefix(endpoint, "https://") {
		return nil, fmt.Errorf("the issuer's userinfo_endpoint %.200q is not an https URL", endpoint)
	}
	return getObject(ctx, client, endpoint, accessToken)
}

// getObject returns the JSON object at a URL. accessToken may be empty.
func getObject(ctx context.Context, client *http.Client, url, accessToken string) (object map[string]any, _ error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	if accessToken != "" {
		request.Header.Set("Authorization", "Bearer "+accessToken)
	}
	response, err := client.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("get %.200q: status %d", url, response.StatusCode)
	}
	if err := json.NewDecoder(http.MaxBytesReader(nil, response.Body, maxUserInfoBytes)).Decode(&object); err != nil {
		return nil, fmt.Errorf("get %.200q: the response must be a JSON object of at most %d bytes: %w", url, maxUserInfoBytes, err)
	}
	return object, nil
}
