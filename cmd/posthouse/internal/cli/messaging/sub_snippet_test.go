package messaging

import (
	"go/format"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
)

func TestSnippetsContainTheSettingsButNoPassword(t *testing.T) {
	t.Setenv("POSTHOUSE_URL", "amqp://bob:hunter22@10.0.0.1:5673")
	for _, language := range []string{"go", "jms", "python", "rhea"} {
		t.Run(language, func(t *testing.T) {
			code, out, stderr := posthouse.Run("sub", "orders", "--durable", "billing", "--max-messages", "500", "--max-age", "1d",
				"--overflow", "reject", "--print", language)
			if code != 0 || strings.Contains(out, "hunter22") {
				t.Fatal(stderr, out)
			}
			maxAge := "86400000"
			switch language {
			case "jms":
				maxAge = "--max-age 1d"
			case "go":
				maxAge = "MaxAge = 24 * time.Hour"
			}
			for _, want := range []string{`"orders"`, `"billing"`, "500", maxAge, "10.0.0.1", `"bob"`, "POSTHOUSE_PASSWORD"} {
				if !strings.Contains(out, want) {
					t.Errorf("output lacks %s:\n%s", want, out)
				}
			}
			setsLinkProperties := language != "jms" && language != "go" // JMS cannot, and the Go client does it itself
			if setsLinkProperties && !strings.Contains(out, "posthouse:subscription") {
				t.Errorf("the snippet does not set the subscription name:\n%s", out)
			}
			path := filepath.Join(t.TempDir(), "snippet")
			if err := os.WriteFile(path, []byte(out), 0o600); err != nil {
				t.Fatal(err)
			}
			switch language {
			case "go":
				if formatted, err := format.Source([]byte(out)); err != nil || string(formatted) != out {
					t.Errorf("does not parse, or is not formatted: %v\n%s", err, out)
				}
			case "python":
				if _, err := exec.LookPath("python3"); err != nil {
					t.Skip("python3 is not installed")
				}
				if msg, err := exec.Command("python3", "-c", "import ast,sys; ast.parse(open(sys.argv[1]).read())",
					path).CombinedOutput(); err != nil {
					t.Errorf("does not parse: %s", msg)
				}
			}
		})
	}
}

func TestSnippetsUseTLS(t *testing.T) {
	for language, want := range map[string][]string{
		"go":     {`"amqps://node"`, `CAFile: "ca.crt"`, `CertFile = "me.crt"`, `KeyFile = "me.key"`},
		"jms":    {`"amqps://node:5671?`, "trustStoreLocation", "keyStoreLocation"},
		"python": {`"amqps://node", ssl_domain=tls`, `set_trusted_ca_db("ca.crt")`, "VERIFY_PEER_NAME"},
		"rhea":   {"port: 5671", "transport: 'tls'", `readFileSync("ca.crt")`},
	} {
		clitest.Invocation{Want: want}.Check(t, posthouse, "sub", "orders", "--durable", "billing", "--print", language,
			"--url", "amqps://node", "--tls-ca", "ca.crt", "--tls-cert", "me.crt", "--tls-key", "me.key")
	}
}

// Snippets must escape special characters in names, and bracket IPv6 addresses.
func TestSnippetsEscape(t *testing.T) {
	for language, want := range map[string]string{
		"jms":    `new JmsConnectionFactory("amqp://[::1]:5672?jms.clientID=a%22b%20c%26d")`,
		"rhea":   `container.id = "a\"b c&d";`,
		"python": `container.container_id = "a\"b c&d"`,
		"go":     `Durable: "a\"b c&d"`,
	} {
		clitest.Invocation{Want: []string{want}}.Check(t, posthouse,
			"sub", "orders", "--durable", `a"b c&d`, "--url", "amqp://[::1]", "--print", language)
	}
}
