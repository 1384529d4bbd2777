//go:build e2e

package cli

import "testing"

func TestApplyRotatesPasswordsAndKeepsRevocations(t *testing.T) {
	t.Parallel()
	s, _ := newSite(t, secure(t))
	s.env = []string{"FIRST=first-secret", "SECOND=second-secret"}
	const (
		first  = "users: [{name: app, roles: [], password: {env: FIRST}}]\n"
		both   = "users: [{name: app, roles: [], password: {env: SECOND}, old-password: {env: FIRST}}]\n"
		second = "users: [{name: app, roles: [], password: {env: SECOND}}]\n"
	)
	s.run("apply -f -", first+"revoked-certificates: [{serial: '00:01:23'}]", 0, "revoked-certificate 0123 created")
	s.dial(s.node, "app", "first-secret")
	s.refuses("apply -f -", second, 2, "closes 1 connection of app")
	s.run("user passwd app --password-stdin", "second-secret", 2, "closes 1 connection of app")

	s.run("apply -f -", both, 0, "user app changed")
	s.run("apply -f -", both, 0, "user app unchanged")
	s.dial(s.node, "app", "first-secret")
	moved := s.dial(s.node, "app", "second-secret")
	exported := s.run("export", "", 0, "old-password: {env: USER_APP_PASSWORD_OLD, optional: true}", "0123")
	s.run("diff -f - --prune", exported, 0)

	s.refuses("apply -f -", second, 2, "closes 2 connections of app")
	s.run("apply -f - --prune --yes", second+"revoked-certificates: []", 0, "user app changed")
	s.run("user retire-password app", "", 0, "has no old password")
	s.run("apply -f -", exported, 0, "user app unchanged")
	s.refuses("apply -f -", "users: [{name: app, roles: [], password: {env: FIRST}, old-password: keep}]", 1, "would revoke the current one")

	s.run("apply -f -", both, 0, "user app changed")
	s.run("user passwd app --password-stdin --yes", "second-secret", 0)
	s.run("user retire-password app", "", 0, "has no old password")

	s.run("apply -f -", "routers: [{name: shop, users: [app]}]", 0, "router shop created")
	s.run("apply -f -", "routers: [{name: shop, users: ['*']}]", 0, "router shop changed")
	s.refuses("apply -f -", "routers: [{name: shop, users: [app]}]", 2, "narrows the router grant shop")
	s.run("cert revoked", "", 0, "0123")
	if _, err := moved.NewSession(t.Context(), nil); err != nil {
		t.Errorf("the connection with the new password: %v", err)
	}
}
