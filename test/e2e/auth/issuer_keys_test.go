//go:build e2e

package auth

import (
	"fmt"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/issuer"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestUnknownKeyAtAnyNodeCausesAFetch(t *testing.T) {
	c := sharedCluster.For(t)
	for _, node := range []string{"b", "edge", "far"} {
		// Each node gets its own issuer, because one issuer's fetches are ten seconds apart.
		corp := issuer.Start(t)
		name := unique("corp")
		user := unique("site-app")
		result := must(c.Nodes[0].API().Apply(deadline(t), admin.ApplyRequest{Manifest: admin.Manifest{
			Sections: []string{admin.SectionIssuers, admin.SectionUsers},
			Issuers:  []admin.ManifestIssuer{{Name: name, URL: corp.URL, Audience: issuer.Audience, CA: admin.Secret{Value: corp.CA}}},
			Users:    []admin.ManifestUser{{Name: user, Logins: []admin.Login{{Issuer: name, Claim: "sub", Value: "ann"}}}},
		}}))(t)
		if result.Error != "" {
			t.Fatalf("%+v", result)
		}
		var err error
		logsIn := func() bool {
			login := goamqp.SASLTypePlain(user, corp.Sign(issuer.Claims{"sub": "ann"}))
			var conn *goamqp.Conn
			conn, err = goamqp.Dial(t.Context(), "amqps://"+c.Named(node).AMQPS, &goamqp.ConnOptions{TLSConfig: roots(t), SASLType: login})
			if err == nil {
				conn.Close()
			}
			return err == nil
		}
		cluster.Eventually(t, time.Minute, logsIn, func() string { return fmt.Sprintf("the first key at %s: %v", node, err) })
		corp.Rotate()
		cluster.Eventually(t, time.Minute, logsIn, func() string { return fmt.Sprintf("the new key at %s: %v", node, err) })
	}
}
