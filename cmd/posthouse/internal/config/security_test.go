package config

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/auth"
)

func TestG13NodeBeyondLoopbackNeedsTLSAndALogin(t *testing.T) {
	const (
		admin   = " --auth.admin-password-file=p"
		amqpTLS = " --amqp.tls.cert=c --amqp.tls.key=k"
		nodeTLS = " --cluster.tls.cert=c --cluster.tls.key=k --cluster.tls.ca=a"
		member  = "--node=a --cluster.nodes=name=a,raft=%:1,router=%:2"
		edge    = "--waypoint=false --connectors=address=a.example:1,role=edge"
	)
	local, remote := strings.ReplaceAll(member, "%", "127.0.0.1"), strings.ReplaceAll(member, "%", "10.0.0.1")
	// The result is "open", "login", or a part of the error.
	for args, want := range map[string]string{
		"":                              "open",
		local:                           "open",
		"--amqp.listen=[::1]:1":         "open",
		"--metrics.listen=0.0.0.0:9672": "open",
		admin:                           "login",
		"--auth.required=true":          "needs a first administrator",

		"--amqp.listen=:1" + admin + amqpTLS:          "amqp.listen: :1 is beyond loopback",
		"--listeners=address=h:1,role=normal" + admin: "listeners: h:1 is beyond loopback",
		"--amqp.websocket.listen=0.0.0.0:1" + admin:   "set amqp.tls.cert",
		"--admin.listen=0.0.0.0:1" + admin + amqpTLS:  "set admin.tls.cert",
		"--listeners=address=0.0.0.0:1" + admin:       "set cluster.tls.cert",
		local + " --cluster.bind=0.0.0.0" + admin:     "cluster.bind: 0.0.0.0:1 is beyond loopback",
		remote + admin:                          "cluster.nodes: 10.0.0.1:1 is beyond loopback",
		edge:                                    "connectors: a.example:1 is beyond loopback",
		"--amqp.tls.listen=0.0.0.0:1" + amqpTLS: "needs a first administrator",
		"--amqp.tls.listen=0.0.0.0:1" + amqpTLS + admin:        "login",
		"--amqp.tls.listen=:1 --auth.required=false" + amqpTLS: "would have every permission",

		remote + nodeTLS + admin:                    "login",
		remote + nodeTLS + " --auth.required=false": "open", // how a lost password is replaced
		edge + nodeTLS:                              "cluster.members: is required",
		edge + nodeTLS + " --cluster.members=a":     "login",
		edge + " --insecure" + admin:                "only members create",
		"--cluster.members=a":                       "is for nodes with waypoint: false",

		"--insecure --amqp.listen=:1":         "open",
		"--insecure --amqp.listen=:1" + admin: "login",
	} {
		c, err := load(t, "", nil, strings.Fields(args)...)
		got := "open"
		if err != nil {
			got = err.Error()
		} else if c.Auth.Required {
			got = "login"
		}
		if got != want && (err == nil || want == "open" || want == "login" || !strings.Contains(got, want)) {
			t.Errorf("%q: got %q, want %q", args, got, want)
		}
	}
}

func TestAdminSecretMustBeAValidPasswordOrVerifier(t *testing.T) {
	verifier, err := auth.NewVerifier("open sesame")
	if err != nil {
		t.Fatal(err)
	}
	for secret, valid := range map[string]bool{"open sesame": true, verifier.String(): true, "tiny": false, "SCRAM$1$x": false} {
		dir := t.TempDir()
		for name, content := range map[string]string{"node.yaml": "auth: {admin-password-file: secret}\n", "secret": secret + "\n"} {
			if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		for path, environ := range map[string][]string{filepath.Join(dir, "node.yaml"): nil, "": {AdminPasswordEnv + "=" + secret}} {
			c, err := Load(path, environ, nil)
			if err != nil {
				t.Fatal(err)
			}
			v, err := c.Auth.AdminVerifier()
			matches := (&auth.User{Password: v}).FindPassword("open sesame") != nil
			if (valid && (err != nil || !matches)) || (!valid && (err == nil || strings.Contains(err.Error(), secret))) {
				t.Errorf("%q in %q: %v", secret, path, err)
			}
		}
	}
}
