package operations

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// This file plans the access-control sections of a manifest, which describes the desired state of the cluster (see apply.go).
// Planning changes nothing in the cluster. Each method edits p.access, a copy of the cluster's auth.State, and reports
// differences with plan.record and problems with plan.check. The steps that are passed to plan.schedule commit the changes later.

// planAccess plans the roles, issuers, users, router grants and brokers, which the meta group stores as one document.
func (p *plan) planAccess(ctx context.Context) error {
	first := len(p.changes)
	hadAdministrator := p.access.HasAdministrator()
	p.planRoles()
	p.planIssuers()
	if err := p.planUsers(ctx); err != nil {
		return err
	}
	p.planRevocations()
	p.planRouters()
	p.planBrokers()
	encoded := p.access.Encode()
	p.checkAccess(hadAdministrator, len(encoded))
	p.schedule(stageAccess, p.changes[first:], func(ctx context.Context) error {
		// Commit the state as it was encoded above. By the time this step runs, pruneAccess has also modified p.access.
		planned, err := auth.Decode(encoded)
		if err != nil {
			return err
		}
		return editAuth(ctx, p.a.cfg.Leaders, func(s *auth.State) error {
			// editAuth has already incremented s.Version, so any other value means that the state has changed since planning.
			if s.Version != planned.Version+1 {
				return admin.Errorf(admin.ErrConflict, "another request has changed the users, roles, tokens, issuers, grants or brokers meanwhile")
			}
			s.Key = planned.Key
			s.Roles = planned.Roles
			s.Issuers = planned.Issuers
			s.Users = planned.Users
			s.Routers = planned.Routers
			s.RevokedCertificates = planned.RevokedCertificates
			s.Brokers = planned.Brokers
			return nil
		})
	})
	return nil
}

// checkAccess runs the checks of editAuth on the planned state, and records a failure as a problem.
func (p *plan) checkAccess(hadAdministrator bool, size int) {
	if err := checkEdited(p.access, hadAdministrator, size); err != nil {
		if errors.Is(err, admin.ErrConflict) {
			err = errors.New("no administrator with a password would remain; list one")
		}
		p.check(wholeSection(admin.SectionUsers), err)
	}
}

func (p *plan) userExists(name string) bool { return p.access.Users[name] != nil }

func roleEntries(r *auth.Role) []model.Entry {
	if r == nil {
		return nil
	}
	return []model.Entry{
		listEntry("send", r.Send), listEntry("receive", r.Receive), listEntry("create", r.Create), listEntry("create-queue", r.CreateQueue),
		listEntry("forward", r.Forward),
	}
}

func (p *plan) planRoles() {
	listed := nameSet{}
	for i, role := range p.manifest.Roles {
		at := manifestLocation{admin.SectionRoles, i}
		if !p.check(at, listed.add(role.Name)) {
			continue
		}
		before := roleEntries(p.access.Roles[role.Name])
		p.access.Roles[role.Name] = &auth.Role{}
		_, err := updateRole(p.access, role.Name, admin.UpdateRoleRequest{
			Send: &role.Send, Receive: &role.Receive, Create: &role.Create, CreateQueue: &role.CreateQueue, Forward: &role.Forward,
		})
		p.check(at, err)
		p.record("role", role.Name, before, roleEntries(p.access.Roles[role.Name]))
	}
}

// secretEntry describes a secret without revealing the value.
func secretEntry(field string, exists, isNew bool) model.Entry {
	switch {
	case !exists:
		return textEntry(field, "")
	case isNew:
		return textEntry(field, "(new secret)")
	}
	return textEntry(field, "(secret)")
}

// secretValue returns the manifest's value for a secret, or current if the manifest says to keep the secret.
func secretValue(field string, s admin.Secret, current string) (string, error) {
	if !s.Keep {
		return s.Value, nil
	}
	if current == "" {
		return "", errNothingToKeep(field)
	}
	return current, nil
}

func errNothingToKeep(field string) error {
	return fmt.Errorf("%s: no value is given, and the cluster has none to keep; supply it, or remove the field", field)
}

// userEntries returns the fields of u for a diff. If previous is not nil, a password that differs from the one in previous is
// marked as new.
func userEntries(u, previous *auth.User) []model.Entry {
	if u == nil {
		return nil
	}
	previous = cmp.Or(previous, u)
	return []model.Entry{
		listEntry("roles", u.Roles),
		loginsEntry(u),
		secretEntry("password", u.Password != nil, u.Password != previous.Password),
		secretEntry("old-password", u.OldPassword != nil, u.OldPassword != previous.OldPassword),
	}
}

// planUsers plans the manifest's users. For an existing user, it compares up to two passwords of the manifest (password and
// old-password) with the stored hashes. That is slow, so planUsers stops when ctx is done.
func (p *plan) planUsers(ctx context.Context) error {
	listed := nameSet{}
	for i, wanted := range p.manifest.Users {
		if ctx.Err() != nil {
			return admin.Errorf(admin.ErrLimitExceeded, "the time for a request ended after the passwords of %d of %d users; "+
				"divide the users among several manifests", i, len(p.manifest.Users))
		}
		at := manifestLocation{admin.SectionUsers, i}
		if !p.check(at, listed.add(wanted.Name)) {
			continue
		}
		before := userEntries(p.access.Users[wanted.Name], nil)
		if before == nil {
			if err := auth.CheckUserName(wanted.Name); err != nil {
				p.check(at, fmt.Errorf("name: %w", err))
			}
			p.access.Users[wanted.Name] = auth.NewUser()
		}
		u := p.access.Users[wanted.Name]
		previous := *u
		p.check(at, p.planPasswords(u, wanted))
		_, err := updateUser(p.access, wanted.Name, admin.UpdateUserRequest{Roles: &wanted.Roles})
		p.check(at, err)
		losesLogin := p.setLogins(at, u, wanted.Logins)

		c := p.record("user", wanted.Name, before, userEntries(u, &previous))
		c.Revokes = revokedPasswords(&previous, u)
		losesPassword := previous.Password != nil && u.Password == nil
		if losesPassword {
			c.Loss = fmt.Sprintf("removes the password of the user %s, and closes the connections that used it", wanted.Name)
		}
		if losesLogin && c.Loss != "" {
			c.Loss += "; does the same with one of its logins"
		} else if losesLogin {
			c.Loss = fmt.Sprintf("removes a login of the user %s, and closes the connections that used it", wanted.Name)
		}
		if wanted.Name != p.caller.User {
			continue
		}
		// The caller must be able to repeat or undo the request, so refuse a manifest that would lock the caller out.
		if !slices.Contains(u.Roles, auth.Administrator.String()) {
			p.check(at, fmt.Errorf("roles: you are %q, and would lose the role administrator; keep it, or apply as another user", wanted.Name))
		}
		if losesPassword {
			p.check(at, fmt.Errorf("password: you are %q, and would lose your password; write password: keep", wanted.Name))
		} else if u.Password != previous.Password {
			p.warnf("the password of %s, who applies this manifest, changes; update the contexts and secrets that hold it", wanted.Name)
		}
	}
	return nil
}

func grantEntries(g *auth.Grant) []model.Entry {
	if g == nil {
		return nil
	}
	return []model.Entry{boolEntry("interior", g.Interior), listEntry("users", g.Users), listEntry("addresses", g.Addresses)}
}

func (p *plan) planRouters() {
	listed := nameSet{}
	for i, grant := range p.manifest.Routers {
		at := manifestLocation{admin.SectionRouters, i}
		if !p.check(at, listed.add(grant.Name)) {
			continue
		}
		before := p.access.Routers[grant.Name]
		if before == nil {
			p.check(at, p.a.checkNewGrant(grant.Name))
		}
		after := &auth.Grant{Interior: grant.Interior, Users: grant.Users}
		if p.check(at, assignPatterns("addresses", &after.Addresses, &grant.Addresses)) {
			p.check(at, after.Check(grant.Name))
		}
		p.access.Routers[grant.Name] = after
		c := p.record(admin.KindRouter, grant.Name, grantEntries(before), grantEntries(after))
		if before != nil {
			c.Loss = before.NarrowingLoss(grant.Name, after)
		}
	}
}

// brokerEntries returns the fields of b for a diff. A secret that differs from the one in old is marked as new.
func brokerEntries(b, old *model.Broker) []model.Entry {
	secret := func(field, value, oldValue string) model.Entry {
		return secretEntry(field, value != "", value != oldValue)
	}
	return []model.Entry{
		listEntry("urls", b.URLs), textEntry("site", b.Site), textEntry("hostname", b.Hostname), textEntry("user", b.User),
		secret("password", b.Password, old.Password), secret("ca", b.CA, old.CA),
		secret("cert", b.Certificate, old.Certificate), secret("key", b.Key, old.Key),
	}
}

func (p *plan) planBrokers() {
	if p.access.Brokers == nil {
		p.access.Brokers = map[string]*model.Broker{}
	}
	listed := nameSet{}
	for i, wanted := range p.manifest.Brokers {
		at := manifestLocation{admin.SectionBrokers, i}
		if !p.check(at, listed.add(wanted.Name)) {
			continue
		}
		var before []model.Entry
		old := p.access.Brokers[wanted.Name]
		if old == nil {
			old = p.a.newBroker()
		} else {
			before = brokerEntries(old, old)
		}
		hasSecrets := true
		secret := func(field string, s admin.Secret, current string) string {
			value, err := secretValue(field, s, current)
			hasSecrets = p.check(at, err) && hasSecrets
			return value
		}
		b := &model.Broker{
			ID: old.ID, URLs: wanted.URLs, Site: cmp.Or(wanted.Site, old.Site), Hostname: wanted.Hostname, User: wanted.User,
			Password:    secret("password", wanted.Password, old.Password),
			CA:          secret("ca", wanted.CA, old.CA),
			Certificate: secret("cert", wanted.Certificate, old.Certificate),
			Key:         secret("key", wanted.Key, old.Key),
		}
		if hasSecrets { // A missing secret has been reported above, and checkBrokerChange might report it again.
			p.check(at, checkBrokerChange(wanted.Name, old, b, p.current.BrokerRules))
		}
		p.access.Brokers[wanted.Name] = b
		c := p.record(admin.KindBroker, wanted.Name, before, brokerEntries(b, old))
		if c.Action != admin.ActionUnchanged {
			p.warnOfClearPassword(b)
		}
		losesPassword := old.Password != "" && b.Password == ""
		losesKey := old.Key != "" && b.Key == ""
		losesCA := old.CA != "" && b.CA == ""
		if losesPassword || losesKey || losesCA {
			c.Loss = fmt.Sprintf("removes the password, key or ca of the broker %s; the value keep retains each", wanted.Name)
		}
	}
}

func (p *plan) warnOfClearPassword(b *model.Broker) {
	for _, url := range b.URLs {
		if b.User != "" && strings.HasPrefix(strings.ToLower(url), "amqp:") {
			p.warnf("%s has no TLS, so the password may be sent in the clear", url)
		}
	}
}

// unlisted returns the sorted keys of table that are not the name of any entry in list.
func unlisted[Object, Entry any](table map[string]Object, list []Entry, name func(Entry) string) []string {
	rest := maps.Clone(table)
	for _, entry := range list {
		delete(rest, name(entry))
	}
	return slices.Sorted(maps.Keys(rest))
}

// pruneAccess plans the deletion of the users, roles, issuers, grants and brokers that the manifest does not list. rules are the
// broker rules that will exist after the plan has run. Deleting a user or broker that such a rule needs is reported as a problem.
func (p *plan) pruneAccess(rules []model.BrokerRule) {
	first := len(p.changes)
	hadAdministrator := p.access.HasAdministrator()
	// A manifest can have a users section and yet no entries in manifest.Users, because the section may only set the policy's
	// caps (per-user resource limits). Such a manifest must not prune any user.
	if p.prunes(admin.SectionUsers) && len(p.manifest.Users) > 0 {
		p.pruneUsers(rules)
	}
	if p.prunes(admin.SectionRoles) {
		p.pruneRoles()
	}
	if p.prunes(admin.SectionIssuers) {
		p.pruneIssuers()
	}
	p.pruneRouters()
	p.pruneBrokers(rules)
	p.checkAccess(hadAdministrator, 0)
	deletions := p.changes[first:]
	p.schedule(stagePruneAccess, deletions, func(ctx context.Context) error {
		return editAuth(ctx, p.a.cfg.Leaders, func(s *auth.State) error { return deleteAccess(s, deletions) })
	})
}

// deleteAccess applies deletions to s. Users must come first in deletions, because a role or issuer in use cannot be deleted.
func deleteAccess(s *auth.State, deletions []*admin.Change) error {
	for _, c := range deletions {
		switch c.Kind {
		case "user":
			delete(s.Users, c.Name)
		case "role":
			if err := checkRoleUnused(s, c.Name); err != nil {
				return err
			}
			delete(s.Roles, c.Name)
		case "issuer":
			if err := checkIssuerUnused(s, c.Name); err != nil {
				return err
			}
			delete(s.Issuers, c.Name)
		case admin.KindRouter:
			delete(s.Routers, c.Name)
		case admin.KindBroker:
			delete(s.Brokers, c.Name)
		}
	}
	return nil
}

func (p *plan) pruneUsers(rules []model.BrokerRule) {
	for _, name := range unlisted(p.access.Users, p.manifest.Users, func(u admin.ManifestUser) string { return u.Name }) {
		if slices.ContainsFunc(p.manifest.Policy.Users, func(u model.UserRule) bool { return u.Name == name }) {
			continue // A user whose caps the manifest lists counts as listed.
		}
		if name == p.caller.User {
			p.warnf("the user %s is not listed, but is kept because it applies this manifest", name)
			continue
		}
		for i, s := range p.manifest.Subscriptions {
			if s.Owner == name {
				p.check(manifestLocation{admin.SectionSubscriptions, i}, fmt.Errorf("owner: the user %q would be pruned; list it under users", name))
			}
		}
		if i := slices.IndexFunc(rules, func(r model.BrokerRule) bool { return r.Owner == name }); i >= 0 {
			p.check(wholeSection(admin.SectionUsers),
				fmt.Errorf("the user %q would be pruned, but its subscription feeds the broker rule %q; list it", name, rules[i].Name))
		}
		c := p.record("user", name, userEntries(p.access.Users[name], nil), nil)
		c.Loss = fmt.Sprintf("deletes the user %s with its tokens, and closes its connections", name)
		delete(p.access.Users, name)
	}
}

func (p *plan) pruneRoles() {
	for _, name := range unlisted(p.access.Roles, p.manifest.Roles, func(r admin.CreateRoleRequest) string { return r.Name }) {
		hasRole := func(u admin.ManifestUser) bool { return slices.Contains(u.Roles, name) }
		if i := slices.IndexFunc(p.manifest.Users, hasRole); i >= 0 {
			p.check(manifestLocation{admin.SectionUsers, i}, fmt.Errorf("roles: the role %q would be pruned; list it under roles", name))
		} else {
			p.check(wholeSection(admin.SectionRoles), checkRoleUnused(p.access, name))
		}
		p.record("role", name, roleEntries(p.access.Roles[name]), nil)
	}
}

func (p *plan) pruneRouters() {
	for _, name := range unlisted(p.access.Routers, p.manifest.Routers, func(g admin.RouterGrant) string { return g.Name }) {
		if p.deletes(admin.SectionRouters, admin.KindRouter, name) {
			c := p.record(admin.KindRouter, name, grantEntries(p.access.Routers[name]), nil)
			c.Loss = fmt.Sprintf("deletes the router grant %s, and disconnects the routers that no other grant admits", name)
		}
	}
}

func (p *plan) pruneBrokers(rules []model.BrokerRule) {
	for _, name := range unlisted(p.access.Brokers, p.manifest.Brokers, func(b admin.ManifestBroker) string { return b.Name }) {
		if !p.deletes(admin.SectionBrokers, admin.KindBroker, name) {
			continue
		}
		if i := slices.IndexFunc(rules, func(r model.BrokerRule) bool { return r.Broker == name }); i >= 0 {
			p.check(wholeSection(admin.SectionBrokers),
				fmt.Errorf("the broker %q would be deleted, but the rule %q uses it; keep the broker, or delete the rule", name, rules[i].Name))
		}
		broker := p.access.Brokers[name]
		c := p.record(admin.KindBroker, name, brokerEntries(broker, broker), nil)
		c.Loss = fmt.Sprintf("deletes the broker %s with its credentials", name)
	}
}
