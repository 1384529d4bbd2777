//go:build external

package interop

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/issuer"
)

// A server outlasts an empty token file and a stale token.
func testDriverTokens(t *testing.T, env driverEnv) {
	dir := t.TempDir()
	write := func(name, text string) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	if _, err := certs.InitCA(dir, "test", time.Hour); err != nil {
		t.Fatal(err)
	}
	n := startOpenStackCluster(t, cluster.Options{Nodes: 1, CA: dir, AMQPS: true}).Nodes[0]
	k8s := issuer.New(t)
	write("keys", string(k8s.KeySet()))
	manifest := write("manifest.yaml", fmt.Sprintf(`
issuers: [{name: k8s, url: %q, audience: posthouse, keys: {file: keys}}]
roles: [{name: nova, send: ["#"], receive: ["#"], create: ["#"]}]
users: [{name: nova, roles: [nova], logins: [{issuer: k8s, sub: nova}]}]`, k8s.URL))
	if _, err := n.Command("apply", "-f", manifest); err != nil {
		t.Fatal(err)
	}
	valid := k8s.Sign(issuer.Claims{"sub": "nova"}) + "\n"
	query := "?ssl_ca_file=" + filepath.Join(dir, "ca.crt") + "&token_file=" + write("token", valid)
	proxy := cluster.NewProxy(t, n.AMQPS)
	s := env.start(t)
	s.must("serve(%q, 'one')", transportURL("nova@"+proxy.Address())+query)

	write("token", "")
	proxy.Disconnect()
	proxy.Heal()
	s.waitLog("Cannot connect", "is empty")
	write("token", k8s.Sign(issuer.Claims{"sub": "nova", "exp": time.Now().Add(-time.Hour).Unix()}))
	s.waitLog("Cannot connect", "refuses the token")
	write("token", valid)
	s.want(s.eval("call(%q, 'who')", transportURL("nova@"+n.AMQPS)+query), "one")
}
