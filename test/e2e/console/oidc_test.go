//go:build external

package console

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/client"
)

const oidcManifest = `
issuers:
  - name: corp
    url: %q
    audience: posthouse
    ca: {file: %q}
    console-client: console
    console-secret: {file: %q}
    console-callback: %q
    console-scopes: [email]
roles:
  - {name: orders, send: [orders], receive: [orders]}
users:
  - {name: billing, roles: [orders], logins: [{issuer: corp, sub: billing-app}]}
  - {name: shop, roles: [orders], password: {file: %q}}
  - {name: on-call, roles: [operator], logins: [{issuer: corp, claim: name, value: Ada}]}
  - {name: viewer, roles: [monitor], logins: [{issuer: corp, claim: name, value: Ada}]}
subscriptions:
  - {name: invoices, owner: billing, address: orders, max-messages: 1000000}
`

// company is a cluster that trusts a provider.
type company struct {
	*cluster.Cluster
	t        *testing.T
	provider *provider
	// Files for clients.
	ca, shopPassword, billingToken string
}

func startCompany(t *testing.T, p *provider, nodes int) *company {
	dir := t.TempDir()
	must(certs.InitCA(dir, "test", 24*time.Hour))(t)
	c := &company{
		Cluster: cluster.Start(t, cluster.Options{Nodes: nodes, CA: dir, AMQPS: true}), t: t, provider: p,
		ca: filepath.Join(dir, "ca.crt"), shopPassword: writeFile(t, "the first password"), billingToken: writeFile(t, ""),
	}
	callback := c.Nodes[0].API().URL + "/console/callback"
	p.call("POST", "client/", object{
		"client_id": "console", "name": "Posthouse", "confidential": true, "password": providerSecret, "redirect_uri": []string{callback},
		"authorization_type": []string{"code"}, "token_endpoint_auth_method": []string{"client_secret_basic"},
	})
	manifest := fmt.Sprintf(oidcManifest, p.url(), p.ca, writeFile(t, providerSecret), callback, c.shopPassword)
	must(c.Nodes[0].Command("apply", "-f", writeFile(t, manifest)))(t)
	c.renewToken()
	return c
}

// renewToken replaces billing's token, and waits until every node accepts it. It returns a file that keeps this token.
func (c *company) renewToken() string {
	token := must(c.provider.token(c.t.Context()))(c.t)
	check(c.t, os.WriteFile(c.billingToken, []byte(token), 0o600))
	for _, n := range c.Nodes {
		var err error
		cluster.Eventually(c.t, timeout, func() bool {
			err = c.logIn(n, client.Options{Token: client.TokenFile(c.billingToken)})
			return !client.IsTemporary(err)
		}, func() string { return fmt.Sprint("the new token is not accepted: ", err) })
		check(c.t, err)
	}
	return writeFile(c.t, token)
}

// dial connects to n, and later to the other nodes too.
func (c *company) dial(n *cluster.Node, o client.Options, others ...*cluster.Node) (*client.Client, error) {
	urls := "amqps://" + n.AMQPS
	for _, other := range others {
		urls += ",amqps://" + other.AMQPS
	}
	o.CAFile = c.ca
	o.KeepURLOrder = true
	o.Logger = slog.New(slog.NewTextHandler(c.t.Output(), nil))
	return client.Connect(c.t.Context(), urls, &o)
}

func (c *company) logIn(n *cluster.Node, o client.Options) error {
	conn, err := c.dial(n, o)
	if err != nil {
		return err
	}
	return conn.Close()
}

// wantLogged waits for a line of the node's log that has all the parts.
func wantLogged(t *testing.T, n *cluster.Node, parts ...string) {
	t.Helper()
	cluster.Eventually(t, timeout, func() bool {
		for line := range strings.Lines(n.Log()) {
			if !slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(line, part) }) {
				return true
			}
		}
		return false
	}, func() string { return fmt.Sprintf("no line of the log has %q", parts) })
}

func TestPersonSignsInThroughARealProvider(t *testing.T) {
	p := startProvider(t, newKey(t, "first"))
	// The manifest binds her name, because this provider sends no email_verified.
	p.call("POST", "user/", object{
		"username": "ada", "name": "Ada", "email": "ada@example.com", "password": providerSecret, "scope": []string{"openid", "g_profile"},
	})
	c := startCompany(t, p, 1)
	n := c.Nodes[0]
	must(n.Command("pub", "orders", "hello", "--url", "amqps://"+n.AMQPS, "--token-file", c.billingToken))(t)
	if _, err := n.Command("whoami", "--token-file", c.billingToken, "--user", "on-call"); !strings.Contains(fmt.Sprint(err), "no login that") {
		t.Errorf("billing's token for another user: got %v, want the reason for a refusal", err)
	}

	b := open(t, n, p.origin)
	// The provider's buttons move while its page fills, so a click by coordinates can miss.
	press := func(text string) {
		b.until(`text => {
			const button = [...document.querySelectorAll('button:enabled')].find(e => e.innerText.trim() === text)
			button?.click()
			return !!button
		}`, text)
	}
	b.visit("subscription?name=invoices")
	b.see("main", "Sign in with corp")
	b.click("Sign in with corp")
	b.fill("#username", "ada")
	b.fill("#password", providerSecret)
	press("OK")
	press("Grant access")
	b.until(`() => !document.body.innerText.includes('Grant access')`)
	press("Continue")
	b.see("main", "Continue as viewer")
	b.click("Continue as on-call")
	press("Continue")
	b.see(".session", "ada@example.com as on-call")
	b.see("h1", "invoices")

	b.click("Purge")
	b.click("Purge|Drop")
	wantBacklog(t, n, "invoices", 0)
	wantLogged(t, n, "logged in to the console", "on-call", "corp", "ada@example.com")
	wantLogged(t, n, "DELETE /v1/subscriptions/invoices/messages?id=", "on-call", "corp", "ada@example.com")
	if log := n.Log(); strings.Contains(log, ".eyJ") || strings.Contains(log, providerSecret) {
		t.Error("the log has a token or the client's secret")
	}
}

// load is a publisher with a token and one with a password at each node, and a consumer with a token.
type load struct {
	t          *testing.T
	stopping   atomic.Bool
	publishers sync.WaitGroup
	accepted   []*atomic.Int64 // by publisher
	received   sync.Map        // the bodies, "PUBLISHER/NUMBER"
}

func (c *company) startLoad() *load {
	t := c.t
	l := &load{t: t}
	connect := func(n *cluster.Node, o client.Options) *client.Client {
		conn := must(c.dial(n, o, c.Others(n)...))(t)
		t.Cleanup(func() { conn.Close() })
		return conn
	}
	billing := client.Options{Token: client.TokenFile(c.billingToken)}
	shop := client.Options{User: "shop", PasswordFile: c.shopPassword}
	var consuming sync.WaitGroup
	t.Cleanup(consuming.Wait)
	t.Cleanup(l.publishers.Wait)
	consumer := connect(c.Nodes[0], billing)
	consuming.Go(func() {
		err := consumer.Consume(t.Context(), client.Subscription{Address: "orders", Durable: "invoices"}, func(d *client.Delivery) error {
			l.received.Store(string(d.Body), true)
			return nil
		})
		if t.Context().Err() == nil {
			t.Errorf("the consumer has stopped: %v", err)
		}
	})
	for _, n := range c.Nodes {
		l.addPublisher(t.Context(), connect(n, billing))
		l.addPublisher(t.Context(), connect(n, shop))
	}
	return l
}

func (l *load) addPublisher(ctx context.Context, conn *client.Client) {
	publisher := len(l.accepted)
	accepted := new(atomic.Int64)
	l.accepted = append(l.accepted, accepted)
	l.publishers.Go(func() {
		for !l.stopping.Load() {
			if err := conn.Publish(ctx, "orders", client.Message{Body: fmt.Appendf(nil, "%d/%d", publisher, accepted.Load())}); err != nil {
				l.t.Errorf("publisher %d: %v", publisher, err)
				return
			}
			accepted.Add(1)
		}
	})
}

// awaitProgress waits until every publisher has published some more.
func (l *load) awaitProgress() {
	l.t.Helper()
	for publisher, accepted := range l.accepted {
		goal := accepted.Load() + 20
		cluster.Eventually(l.t, timeout, func() bool { return accepted.Load() >= goal }, func() string { return fmt.Sprint("stalled: ", publisher) })
	}
}

// finish stops the publishers, and waits until every accepted message has been received.
func (l *load) finish() {
	l.stopping.Store(true)
	l.publishers.Wait()
	for publisher, accepted := range l.accepted {
		for number := range accepted.Load() {
			body := fmt.Sprintf("%d/%d", publisher, number)
			cluster.Eventually(l.t, timeout, func() bool {
				_, ok := l.received.Load(body)
				return ok
			}, func() string { return "lost message " + body })
		}
		l.t.Logf("publisher %d: all %d messages arrived", publisher, accepted.Load())
	}
}

func TestRotationsAndAProviderOutageFailNoPublish(t *testing.T) {
	first, second, third := newKey(t, "first"), newKey(t, "second"), newKey(t, "third")
	p := startProvider(t, first)
	c := startCompany(t, p, 3)
	n := c.Nodes[0]
	oldToken := client.Options{Token: client.TokenFile(c.renewToken())}
	l := c.startLoad()
	l.awaitProgress()

	t.Log("the provider adds a key")
	p.useKeys(second, first)
	c.renewToken()
	check(t, c.logIn(n, oldToken))
	l.awaitProgress()

	t.Log("the provider retires the key with which the clients have logged in")
	p.useKeys(third, second)
	c.renewToken()
	if c.logIn(n, oldToken) == nil {
		t.Error("a retired key still logs in")
	}
	l.awaitProgress()

	t.Log("shop gets a second password, and loses the first")
	passwd := n.Cmd("user", "passwd", "shop", "--keep-old", "--password-stdin")
	passwd.Stdin = strings.NewReader("the second password")
	passwd.Stderr = t.Output()
	check(t, passwd.Run())
	check(t, os.WriteFile(c.shopPassword, []byte("the second password"), 0o600))
	l.awaitProgress()
	must(n.Command("user", "retire-password", "shop", "--yes"))(t)
	if err := c.logIn(n, client.Options{User: "shop", Password: "the first password"}); !errors.Is(err, client.ErrLoginRefused) {
		t.Errorf("a login with the retired password: got %v, want a refusal", err)
	}
	l.awaitProgress()

	t.Log("the provider is down while each node crashes and restarts")
	p.Stop(syscall.SIGKILL)
	for _, n := range c.Nodes {
		n.Kill()
		n.Start()
		c.WaitReady(timeout)
		check(t, c.logIn(n, client.Options{Token: client.TokenFile(c.billingToken)}))
		must(n.Command("whoami", "--token-file", c.billingToken))(t)
		l.awaitProgress()
	}
	l.finish()
}
