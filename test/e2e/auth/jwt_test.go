//go:build e2e

package auth

import (
	"errors"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/issuer"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG13LargeJWTLogsInEverywhereAndNamesItsHolder(t *testing.T) {
	c := sharedCluster.For(t)
	corp, name := issuer.New(t), unique("corp")
	app := addUser(t, c, "site-app", everything("site/#"))
	monitor := unique("monitor")
	logins := []admin.Login{{Issuer: name, Claim: "sub", Value: "ann"}}
	result := must(c.Nodes[0].API().Apply(deadline(t), admin.ApplyRequest{Manifest: admin.Manifest{
		Sections: []string{"issuers", "users"},
		Issuers:  []admin.ManifestIssuer{{Name: name, URL: corp.URL, Audience: issuer.Audience, Keys: admin.Secret{Value: string(corp.KeySet())}}},
		Users: []admin.ManifestUser{
			{Name: app, Roles: []string{app}, Logins: logins},
			{Name: monitor, Roles: []string{"monitor"}, Logins: logins},
		},
	}}))(t)
	if result.Error != "" {
		t.Fatal(result.Error)
	}
	token := corp.Sign(issuer.Claims{"sub": "ann", "padding": strings.Repeat("x", 12000)})

	for _, n := range []*cluster.Node{c.Named("b"), c.Named("edge"), c.Named("far")} {
		conn := connectWithJWT(t, n, app, token)
		must(conn.sender("site/jwt", nil))(t)
		wantUnauthorized(t, "another address", errorOf(conn.sender("elsewhere", nil)))
		wantLogged(t, n, "access denied", name, "ann")
	}

	tooLarge := &goamqp.ConnOptions{TLSConfig: roots(t), SASLType: goamqp.SASLTypePlain(app, token+token)}
	if _, err := goamqp.Dial(deadline(t), "amqps://"+c.Named("far").AMQPS, tooLarge); err == nil {
		t.Error("a token of twice the limit has logged in")
	}
	wantLogged(t, c.Named("far"), "login failed", "too large")

	api := c.Named("b").API()
	api.Token = token
	api.User = ""
	wantErrorWith(t, errorOf(api.Cluster(deadline(t))), admin.HeaderUser)
	api.User = monitor
	must(api.Cluster(deadline(t)))(t)
	wantErrorWith(t, errorOf(api.Users(deadline(t))), "requires the role")
	wantLogged(t, c.Named("b"), "access denied", monitor, name, "ann")

	corp.Rotate()
	api.Token = corp.Sign(issuer.Claims{"sub": "ann"})
	if _, err := api.Cluster(deadline(t)); !errors.Is(err, admin.ErrUnavailable) {
		t.Errorf("an unknown key: got %v, want status 503", err)
	}
}

// connectWithJWT retries, as connect does.
func connectWithJWT(t *testing.T, n *cluster.Node, user, token string) client {
	t.Helper()
	options := &goamqp.ConnOptions{TLSConfig: roots(t), SASLType: goamqp.SASLTypePlain(user, token)}
	for attempt := 0; ; attempt++ {
		conn, err := goamqp.Dial(deadline(t), "amqps://"+n.AMQPS, options)
		if err == nil {
			t.Cleanup(func() { conn.Close() })
			return client{t, conn}
		}
		if attempt == 8 {
			t.Fatalf("%s cannot log in at %s: %v", user, n.Name, err)
		}
		time.Sleep(20 * time.Millisecond << attempt)
	}
}
