//go:build e2e

package cli

import (
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/issuer"
)

const withIssuers = `
issuers:
  - name: corp
    url: %q
    audience: posthouse
    ca: {env: CA}
    console-client: console
    console-secret: {env: SECRET}
    console-callback: https://posthouse.example/console/callback
  - {name: lab, url: "https://issuer.example", audience: posthouse, keys: {env: KEYS}, min-session: 0}
users:
  - {name: billing, roles: [], logins: [{issuer: corp, sub: "shop:billing"}, {issuer: lab, claim: groups, value: sre}]}
`

func TestManifestManagesIssuersAndLogins(t *testing.T) {
	t.Parallel()
	corp := issuer.Start(t)
	s, _ := newSite(t, cluster.Options{})
	s.env = []string{"CA=" + corp.CA, "SECRET=hush-hush", "KEYS=" + string(issuer.New(t).KeySet())}
	manifest := fmt.Sprintf(withIssuers, corp.URL)

	shown := s.run("diff -f -", manifest, 1, "+ issuer corp", "console-secret: (new secret)", "corp: sub=shop:billing")
	s.run("apply -f -", manifest, 0, "issuer corp created")
	s.run("issuer ls", "", 0, "s ago", "static")
	s.run("diff -f -", manifest, 0)
	exported := s.run("export", "", 0, `{issuer: corp, sub: "shop:billing"}`, `min-session: "0s"`)
	s.run("diff -f - --prune", exported, 0)
	if strings.Contains(shown+exported+s.node.Log(), "hush-hush") {
		t.Error("the console's secret is in the output or the log")
	}

	for _, omitted := range []string{"    ca: {env: CA}\n", "    console-secret: {env: SECRET}\n", " keys: {env: KEYS},"} {
		s.refuses("apply -f -", strings.Replace(manifest, omitted, "", 1), 2, "removes the ca, keys or console-secret of the issuer")
	}

	// Other edits keep the logins and the fetched keys.
	s.run("user set billing --role monitor", "", 0)
	s.run("user show billing", "", 0, "tokens of lab: groups=sre")
	s.run("apply -f -", manifest, 0, "user billing changed")
	s.run("issuer ls", "", 0, corp.URL+"  posthouse  1 ")

	// Another URL gets neither the old keys nor the old secret, and its failure is reported at once.
	wrongURL := corp.URL + "/wrong"
	s.refuses("diff -f -", strings.ReplaceAll(exported, corp.URL, wrongURL), 2, "console-secret: the url changes")
	s.run("apply -f - --yes", fmt.Sprintf(withIssuers, wrongURL), 0, "cannot fetch the keys of the issuer corp", "status 404")
	s.run("issuer ls", "", 0, "not yet", "status 404")

	s.refuses("diff -f -", "users: [{name: x, roles: [], logins: [{issuer: crop, sub: x}]}]", 2, `"crop" does not exist`)
	s.refuses("diff -f -", "users: [{name: x, roles: [], logins: [{issuer: corp}]}]", 2, "either sub, or claim and value")
	s.refuses("diff -f -", "users: [{name: x, logins: [{issuer: corp, sub: x}]}]", 2, "logins: an entry without roles")
	s.refuses("diff -f - --prune", "issuers: []", 2, `the user "billing" logs in with it`)
	second := `issuers: [{name: two, url: "https://two", audience: a, console-client: c, console-callback: "https://p/console/callback"}]`
	s.refuses("diff -f -", second, 2, "only one issuer may have it")
	const without = "issuers: []\nusers: [{name: billing, roles: []}]"
	s.refuses("apply -f -", without, 2, "removes a login of the user billing")
	s.run("apply -f - --prune --yes", without, 0, "issuer corp deleted")
	s.run("export", "", 0, "issuers: []")
}
