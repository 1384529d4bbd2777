package manifest

import (
	"errors"
	"strings"

	"github.com/goccy/go-yaml/ast"

	"github.com/posthouse/posthouse/waypoint/admin"
)

type issuer = admin.ManifestIssuer

var issuerFields = []field[issuer]{
	required(text("name", "The name that users' logins refer to.", func(i *issuer) *string { return &i.Name })),
	required(text("url", "The iss claim of its tokens, an https URL.", func(i *issuer) *string { return &i.URL })),
	required(text("audience", "The aud claim that a token must have.", func(i *issuer) *string { return &i.Audience })),
	secret("ca", "PEM certificates that verify the issuer.", verbatim, func(i *issuer) *admin.Secret { return &i.CA }),
	secret("keys", "A JSON Web Key Set. Omit it to fetch the keys.", verbatim, func(i *issuer) *admin.Secret { return &i.Keys }),
	orZero(text("min-session", "How long a connection lasts even if its token expires earlier. The default is 1h.",
		func(i *issuer) *string { return &i.MinSession })),
	text("console-client", "The console's client ID at the issuer.", func(i *issuer) *string { return &i.ConsoleClient }),
	secret("console-secret", "That client's secret.", oneLine, func(i *issuer) *admin.Secret { return &i.ConsoleSecret }),
	text("console-callback", "That client's redirect URI.", func(i *issuer) *string { return &i.ConsoleCallback }),
	texts("console-scopes", "The scopes that the console requests besides openid.", func(i *issuer) *[]string { return &i.ConsoleScopes }),
}

// orZero makes the schema of a duration field accept non-negative integers as well as strings, so that 0 needs no quotes.
func orZero[T any](f field[T]) field[T] {
	f.schema = quantitySchema(0)
	return f
}

// login is an item of a user's logins. "sub: X" is short for "claim: sub, value: X".
type login struct {
	admin.Login
	sub string
}

var loginFields = []field[login]{
	required(text("issuer", "The issuer's name.", func(l *login) *string { return &l.Issuer })),
	text("sub", "The token's subject.", func(l *login) *string { return &l.sub }),
	text("claim", "Instead of sub: another claim, or a dotted path.", func(l *login) *string { return &l.Claim }),
	text("value", "That claim's value, or one of its elements.", func(l *login) *string { return &l.Value }),
}

var loginsField = field[user]{
	name: "logins", doc: "The tokens that log in as this user. One match is enough.",
	schema: object{"type": "array", "items": objectSchema(loginFields)},
	read:   readLogins, write: writeLogins,
}

func readLogins(r *reader, e *entry, value ast.Node, to *user) error {
	items, ok := value.(*ast.SequenceNode)
	if !ok {
		return errors.New("takes a list; write it as in [{issuer: corp, sub: alice}]")
	}
	for _, item := range items.Values {
		var l login
		inner := r.newEntry(e.label+": logins", item, "")
		readFields(r, inner, item, loginFields, &l)
		bySubject := l.sub != "" && l.Claim == "" && l.Value == ""
		byClaim := l.sub == "" && l.Claim != "" && l.Value != ""
		switch {
		case inner.invalid:
			e.invalid = true
		case bySubject:
			to.Logins = append(to.Logins, admin.Login{Issuer: l.Issuer, Claim: "sub", Value: l.sub})
		case byClaim:
			to.Logins = append(to.Logins, l.Login)
		default:
			r.fail(e, inner.position, errors.New("logins: give either sub, or claim and value"))
		}
	}
	return nil
}

func writeLogins(w *writer, from *user) string {
	if len(from.Logins) == 0 {
		return ""
	}
	var items []string
	for _, stored := range from.Logins {
		l := login{Login: stored}
		if stored.Claim == "sub" {
			l = login{Issuer: stored.Issuer, sub: stored.Value}
		}
		items = append(items, "{"+strings.Join(fieldLines(w, loginFields, &l), ", ")+"}")
	}
	return "[" + strings.Join(items, ", ") + "]"
}
