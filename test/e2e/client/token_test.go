//go:build e2e

package client

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/issuer"
	"github.com/posthouse/posthouse/waypoint/client"
)

func TestClientOutlastsAMissingAndAStaleToken(t *testing.T) {
	f := begin(t)
	dir := t.TempDir()
	write := func(name, text string) string {
		path := filepath.Join(dir, name)
		check(t, os.WriteFile(path, []byte(text), 0o600))
		return path
	}
	k8s := issuer.New(t)
	write("keys", string(k8s.KeySet()))
	f.admin("apply", "-f", write("manifest.yaml", fmt.Sprintf(`
issuers: [{name: k8s, url: %q, audience: posthouse, keys: {file: keys}}]
users: [{name: pod, roles: [%s], logins: [{issuer: k8s, sub: pod}]}]`, k8s.URL, cluster.EveryAddress)))
	valid := k8s.Sign(issuer.Claims{"sub": "pod"}) + "\n"
	file := write("token", valid)

	_, err := client.Connect(f.ctx, "amqp://"+f.node.AMQP, &client.Options{Token: client.TokenFile(file)})
	wantError(t, err, permanent, "does not use TLS")
	c := connect(t, f.url(), &client.Options{CAFile: f.options().CAFile, Token: client.TokenFile(file)})
	awaitComplaint := func(text string) {
		await(t, "the client reports "+text, func() bool {
			return strings.Contains(fmt.Sprint(c.Publish(brief(t), "tokens", numbered(1))), text)
		})
	}

	check(t, os.Remove(file))
	f.disconnect(c)
	f.proxy.Heal()
	awaitComplaint("read the token file")
	write("token", k8s.Sign(issuer.Claims{"sub": "pod", "exp": time.Now().Add(-time.Hour).Unix()}))
	awaitComplaint("does not accept the token")
	write("token", strings.Repeat("x", 19000))
	awaitComplaint("the token has 19000 bytes")
	write("token", valid)
	check(t, c.Publish(f.ctx, "topic://tokens", numbered(1)))
}
