//go:build external

package console

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/cookiejar"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"golang.org/x/oauth2"
	"golang.org/x/oauth2/clientcredentials"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

const glewlwydConfig = `
bind_address="127.0.0.1"
port=%[1]s
external_url="https://localhost:%[1]s"
api_prefix="api"
login_url="login.html"
log_mode="console"
log_level="INFO"
cookie_secure=1
admin_scope="g_admin"
profile_scope="g_profile"
user_module_path="/usr/lib/glewlwyd/user"
client_module_path="/usr/lib/glewlwyd/client"
user_auth_scheme_module_path="/usr/lib/glewlwyd/scheme"
plugin_module_path="/usr/lib/glewlwyd/plugin"
hash_algorithm="SHA512"
database={type="sqlite3"; path="%[2]s/db"}
static_files_path="%[2]s/webapp/"
static_files_mime_types=({extension=".html"; mime_type="text/html"}, {extension=".css"; mime_type="text/css"},
  {extension=".js"; mime_type="application/javascript"}, {extension=".json"; mime_type="application/json"})
use_secure_connection=true
secure_connection_pem_file="%[3]s"
secure_connection_key_file="%[4]s"
`

// glewlwydSetup creates the database and the login pages. Debian's config.json is a link to a directory.
const glewlwydSetup = `
sqlite3 -cmd 'PRAGMA synchronous=OFF' db < /usr/share/dbconfig-common/data/glewlwyd/install/sqlite3
cp -rL /usr/share/glewlwyd/webapp .
rm -r webapp/config.json
cp /usr/share/glewlwyd/templates/config.json webapp
`

// providerSecret is the password of every person and client at the provider.
const providerSecret = "known-to-the-provider"

type object = map[string]any

// provider is Debian's Glewlwyd, an OpenID Connect provider. It has its own CA. Its host is localhost, which a browser
// takes for another site than the nodes' 127.0.0.1.
type provider struct {
	*cluster.External
	t      *testing.T
	origin string
	ca     string       // the CA's file
	http   *http.Client // has the administrator's session
}

// startProvider starts a provider that signs with key, and has the client "billing-app".
func startProvider(t *testing.T, key jose.JSONWebKey) *provider {
	if _, err := exec.LookPath("glewlwyd"); err != nil {
		t.Skip("glewlwyd is not installed")
	}
	dir := t.TempDir()
	setup := exec.Command("sh", "-ec", glewlwydSetup)
	setup.Dir = dir
	setup.Stderr = t.Output()
	check(t, setup.Run())
	must(certs.InitCA(dir, "provider", time.Hour))(t)
	issued := must(certs.Issue(dir, certs.Request{Node: "provider", Hosts: []string{"localhost"}, Validity: time.Hour}))(t)
	address := testenv.FreeAddress(t)
	_, port, _ := net.SplitHostPort(address)
	config := writeFile(t, fmt.Sprintf(glewlwydConfig, port, dir, issued.Cert, issued.Key))

	p := &provider{t: t, origin: "https://localhost:" + port, ca: filepath.Join(dir, "ca.crt")}
	p.External = cluster.StartExternal(t, address, nil, "glewlwyd", "--config-file="+config)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(p.ca))(t))
	p.http = &http.Client{Jar: must(cookiejar.New(nil))(t), Timeout: timeout, Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}

	p.call("POST", "auth/", object{"username": "admin", "password": "password"})
	p.call("POST", "mod/plugin/", p.plugin(key))
	p.call("POST", "scope/", object{"name": "posthouse", "password_required": true})
	p.call("POST", "client/", object{
		"client_id": "billing-app", "confidential": true, "password": providerSecret, "scope": []string{"posthouse"},
		"authorization_type": []string{"client_credentials"}, "token_endpoint_auth_method": []string{"client_secret_basic"},
	})
	return p
}

func (p *provider) url() string { return p.origin + "/api/oidc" }

// call sends a request to the provider's admin API.
func (p *provider) call(method, path string, body object) {
	t := p.t
	t.Helper()
	request := must(http.NewRequestWithContext(t.Context(), method, p.origin+"/api/"+path, bytes.NewReader(must(json.Marshal(body))(t))))(t)
	request.Header.Set("Content-Type", "application/json")
	response := must(p.http.Do(request))(t)
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		t.Fatalf("%s %s: %s: %s", method, path, response.Status, must(io.ReadAll(response.Body))(t))
	}
}

func (p *provider) plugin(keys ...jose.JSONWebKey) object {
	return object{"module": "oidc", "name": "oidc", "display_name": "OIDC", "enabled": true, "parameters": object{
		"iss": p.url(), "jwks-show": true, "default-kid": keys[0].KeyID,
		"jwks-private":  string(must(json.Marshal(jose.JSONWebKeySet{Keys: keys}))(p.t)),
		"code-duration": 600, "access-token-duration": 3600, "refresh-token-duration": 3600,
		"auth-type-code-enabled": true, "auth-type-client-enabled": true, "allow-non-oidc": true,
		"pkce-allowed": true, "pkce-required": true, "email-claim": "mandatory", "name-claim": "mandatory", "subject-type": "public",
	}}
}

// useKeys publishes the keys, and signs with the first.
func (p *provider) useKeys(keys ...jose.JSONWebKey) {
	p.call("PUT", "mod/plugin/oidc", p.plugin(keys...))
	p.call("PUT", "mod/plugin/oidc/reset", nil)
}

// token returns a new token of billing-app. Glewlwyd uses the scope as the audience.
func (p *provider) token(ctx context.Context) (string, error) {
	config := clientcredentials.Config{
		ClientID: "billing-app", ClientSecret: providerSecret, TokenURL: p.url() + "/token", Scopes: []string{"posthouse"},
	}
	token, err := config.Token(context.WithValue(ctx, oauth2.HTTPClient, p.http))
	if err != nil {
		return "", err
	}
	return token.AccessToken, nil
}

func newKey(t *testing.T, id string) jose.JSONWebKey {
	return jose.JSONWebKey{Key: must(rsa.GenerateKey(rand.Reader, 2048))(t), KeyID: id, Algorithm: "RS256", Use: "sig"}
}

// writeFile returns the path of a new file.
func writeFile(t *testing.T, text string) string {
	path := filepath.Join(t.TempDir(), "file")
	check(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}
