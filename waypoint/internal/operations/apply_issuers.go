package operations

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

const (
	maxIssuers = 64
	// firstFetchWait is how long Apply waits to learn whether the manifest's issuers respond.
	firstFetchWait = 3 * time.Second
)

// planIssuers validates the manifest's issuers, and adds their creation or update to the plan. An issuer is an identity provider
// whose signed tokens (JWTs) users can log in with.
func (p *plan) planIssuers() {
	if p.access.Issuers == nil {
		p.access.Issuers = map[string]*auth.Issuer{}
	}
	listed := nameSet{}
	for i, wanted := range p.manifest.Issuers {
		at := manifestLocation{admin.SectionIssuers, i}
		if !p.check(at, listed.add(wanted.Name)) {
			continue
		}
		var before []model.Entry
		old, exists := p.access.Issuers[wanted.Name]
		if exists {
			before = issuerEntries(old, old)
		} else {
			old = &auth.Issuer{}
		}
		// Add the issuer even if it is invalid. Otherwise each user who logs in with it would be reported too, for a missing
		// issuer.
		issuer := &auth.Issuer{URL: wanted.URL, Audience: wanted.Audience}
		p.access.Issuers[wanted.Name] = issuer
		p.check(at, completeIssuer(issuer, wanted, old))

		c := p.record("issuer", wanted.Name, before, issuerEntries(issuer, old))
		acceptsOtherTokens := issuer.URL != old.URL || issuer.Audience != old.Audience
		if exists && acceptsOtherTokens {
			c.Loss = fmt.Sprintf("changes the url or audience of the issuer %s, and closes the connections that used its tokens", wanted.Name)
		} else if losesSecret(old, issuer) {
			c.Loss = fmt.Sprintf("removes the ca, keys or console-secret of the issuer %s; the value keep retains each", wanted.Name)
		}
	}
	if n := len(p.access.Issuers); n > maxIssuers {
		p.check(wholeSection(admin.SectionIssuers), fmt.Errorf("there would be %d issuers, and the limit is %d; prune some first", n, maxIssuers))
	}
	withConsole := slices.Sorted(maps.Keys(p.access.Issuers))
	withConsole = slices.DeleteFunc(withConsole, func(name string) bool { return p.access.Issuers[name].Console == nil })
	if len(withConsole) > 1 {
		p.check(wholeSection(admin.SectionIssuers),
			fmt.Errorf("console-client: only one issuer may have it, but %q would; list the others without their console fields", withConsole))
	}
}

// losesSecret reports whether replacing the old issuer with i removes a secret. That needs a warning, because an exported
// manifest has no secrets and cannot undo the loss.
func losesSecret(old, i *auth.Issuer) bool {
	losesCA := old.CA != "" && i.CA == ""
	losesKeys := old.StaticKeys && !i.StaticKeys
	losesConsoleSecret := consoleOf(old).Secret != "" && consoleOf(i).Secret == ""
	return losesCA || losesKeys || losesConsoleSecret
}

// completeIssuer sets the optional fields of the new issuer i from the manifest's entry wanted, and validates i. old is the
// stored issuer, or an empty Issuer if there is none, and supplies the secrets that the manifest asks to keep.
func completeIssuer(i *auth.Issuer, wanted admin.ManifestIssuer, old *auth.Issuer) (err error) {
	if i.CA, err = secretValue("ca", wanted.CA, old.CA); err != nil {
		return err
	}
	i.MinSession = auth.DefaultMinSession
	if wanted.MinSession != "" {
		if i.MinSession, err = model.ParseDuration(wanted.MinSession); err != nil {
			return fmt.Errorf("min-session: %w", err)
		}
	}
	if err := setKeys(i, wanted.Keys, old); err != nil {
		return err
	}
	if err := setConsole(i, wanted, old); err != nil {
		return err
	}
	return i.Check(wanted.Name)
}

func setKeys(i *auth.Issuer, keys admin.Secret, old *auth.Issuer) (err error) {
	i.StaticKeys = keys != admin.Secret{}
	switch {
	case keys.Keep && !old.StaticKeys:
		return errNothingToKeep("keys")
	case keys.Keep:
		i.Keys = old.Keys
	case i.StaticKeys:
		if i.Keys, err = auth.ParseKeySet([]byte(keys.Value)); err != nil {
			return fmt.Errorf("keys: %w", err)
		}
	case i.URL == old.URL:
		// The manifest has no static keys, so the keys come from the provider, whose URL has not changed. Keep the keys and
		// endpoints that were fetched earlier, so that logins continue even if the provider is down.
		i.Keys = old.Keys
		i.AuthorizationEndpoint = old.AuthorizationEndpoint
		i.TokenEndpoint = old.TokenEndpoint
	}
	return nil
}

func setConsole(i *auth.Issuer, wanted admin.ManifestIssuer, old *auth.Issuer) error {
	secret, err := secretValue("console-secret", wanted.ConsoleSecret, consoleOf(old).Secret)
	hasConsole := cmp.Or(wanted.ConsoleClient, wanted.ConsoleCallback, secret) != "" || len(wanted.ConsoleScopes) > 0
	switch {
	case err != nil || !hasConsole:
		return err
	case i.StaticKeys:
		return errors.New("keys: the console needs the issuer's discovery document, which is not fetched with static keys; remove keys")
	case wanted.ConsoleSecret.Keep && i.URL != old.URL:
		return errors.New("console-secret: the url changes, and the stored secret is not sent to another provider; supply the secret")
	}
	i.Console = &auth.ConsoleClient{ID: wanted.ConsoleClient, Secret: secret, CallbackURL: wanted.ConsoleCallback, Scopes: wanted.ConsoleScopes}
	return nil
}

func consoleOf(i *auth.Issuer) *auth.ConsoleClient { return cmp.Or(i.Console, &auth.ConsoleClient{}) }

// issuerEntries returns the fields of i for a diff, without the data fetched from the provider. A secret is marked as new if it
// differs from the secret in old.
func issuerEntries(i, old *auth.Issuer) []model.Entry {
	m := exportIssuer("", i)
	return []model.Entry{
		textEntry("url", m.URL), textEntry("audience", m.Audience), textEntry("min-session", m.MinSession),
		secretEntry("ca", i.CA != "", i.CA != old.CA),
		secretEntry("keys", i.StaticKeys, !i.Keys.Equal(old.Keys)),
		textEntry("console-client", m.ConsoleClient),
		secretEntry("console-secret", m.ConsoleSecret.Keep, consoleOf(i).Secret != consoleOf(old).Secret),
		textEntry("console-callback", m.ConsoleCallback), listEntry("console-scopes", m.ConsoleScopes),
	}
}

func exportIssuer(name string, i *auth.Issuer) admin.ManifestIssuer {
	console := consoleOf(i)
	m := admin.ManifestIssuer{
		Name: name, URL: i.URL, Audience: i.Audience, CA: admin.Secret{Keep: i.CA != ""}, Keys: admin.Secret{Keep: i.StaticKeys},
		ConsoleClient: console.ID, ConsoleSecret: admin.Secret{Keep: console.Secret != ""},
		ConsoleCallback: console.CallbackURL, ConsoleScopes: console.Scopes,
	}
	if i.MinSession != auth.DefaultMinSession {
		m.MinSession = model.FormatDuration(i.MinSession)
	}
	return m
}

// setLogins replaces a user's logins (the entries that let holders of an issuer's tokens log in as the user), and reports whether
// any login was removed.
func (p *plan) setLogins(at manifestLocation, u *auth.User, logins []admin.Login) (losesLogin bool) {
	old := u.Logins
	u.Logins = nil
	wantedBindings := map[auth.Binding]bool{}
	for _, login := range logins {
		binding := auth.Binding(login)
		if err := binding.Check(p.access); err != nil {
			p.check(at, fmt.Errorf("logins: %w", err))
		}
		u.Logins = append(u.Logins, binding)
		wantedBindings[binding] = true
	}
	return slices.ContainsFunc(old, func(b auth.Binding) bool { return !wantedBindings[b] })
}

func loginsEntry(u *auth.User) model.Entry {
	var texts []string
	for _, login := range loginViews(u) {
		texts = append(texts, login.String())
	}
	return listEntry("logins", texts)
}

func (p *plan) pruneIssuers() {
	for _, name := range unlisted(p.access.Issuers, p.manifest.Issuers, func(i admin.ManifestIssuer) string { return i.Name }) {
		p.check(wholeSection(admin.SectionIssuers), checkIssuerUnused(p.access, name))
		issuer := p.access.Issuers[name]
		c := p.record("issuer", name, issuerEntries(issuer, issuer), nil)
		c.Loss = fmt.Sprintf("deletes the issuer %s with its keys and credentials", name)
	}
}

// checkIssuerUnused returns an error if a login refers to the issuer. A login must not outlive its issuer, because a later issuer
// of the same name would inherit the login.
func checkIssuerUnused(s *auth.State, issuer string) error {
	for _, name := range slices.Sorted(maps.Keys(s.Users)) {
		if slices.ContainsFunc(s.Users[name].Logins, func(b auth.Binding) bool { return b.Issuer == issuer }) {
			return admin.Errorf(admin.ErrConflict,
				"the issuer %q would be pruned, but the user %q logs in with it; list the issuer, or remove the login", issuer, name)
		}
	}
	return nil
}

// fetchWarnings waits up to firstFetchWait for the keys of the manifest's issuers, and returns a warning for each issuer whose
// keys were not fetched. Missing keys are not an error, because an issuer that is down must not block a manifest.
func (p *plan) fetchWarnings(ctx context.Context) (warnings []string) {
	ctx, cancel := context.WithTimeout(ctx, firstFetchWait)
	defer cancel()
	var fetches map[string]*pb.KeyFetch
	isPending := func(i admin.ManifestIssuer) bool {
		hasOutcome := fetches[i.Name].GetSucceededAt() != 0 || fetches[i.Name].GetError() != ""
		return !hasOutcome && !p.access.Issuers[i.Name].StaticKeys
	}
	for ctx.Err() == nil && slices.ContainsFunc(p.manifest.Issuers, isPending) {
		time.Sleep(50 * time.Millisecond)
		if resp, err := callMeta[*pb.KeyFetchesResponse](ctx, p.a, &pb.GetKeyFetchesRequest{}); err == nil {
			fetches = resp.Issuers
		}
	}
	for _, i := range p.manifest.Issuers {
		if failure := fetches[i.Name].GetError(); failure != "" {
			warnings = append(warnings, fmt.Sprintf("cannot fetch the keys of the issuer %s: %s", i.Name, failure))
		} else if isPending(i) {
			warnings = append(warnings, fmt.Sprintf("the keys of the issuer %s have not arrived yet; see `posthouse issuer ls`", i.Name))
		}
	}
	return warnings
}
