// Package manifest reads and writes the manifest file of `posthouse apply`, and generates the file's JSON Schema. The reader, the
// writer and the schema are all driven by the tables in format.go.
//
// This package makes the checks that need no cluster: that the keys are known, that each value has the right form, and that the
// secrets can be read. The cluster checks the rest (admin.Client.Apply), and [File.Explain] maps the cluster's findings to
// positions in the file.
package manifest

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/goccy/go-yaml/ast"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// policySections describes the top-level keys that hold nothing but the policy.
var policySections = []section{
	versionSection(),
	mapping(admin.SectionDefault, "The policy of addresses that match no rule, and of the fields that a rule omits.",
		ruleFields(true), func(m *admin.Manifest) *model.Rule { return &m.Policy.Default }),
	list(admin.SectionPolicies, "policy", "The policy's rules. The most specific match applies. The list replaces all rules.",
		ruleFields(false), func(m *admin.Manifest) *[]model.Rule { return &m.Policy.Rules }),
	mapping(admin.SectionDefaultUser, "The caps that apply unless a user's own entry sets them.",
		capFields(func(c *model.UserCaps) *model.UserCaps { return c }),
		func(m *admin.Manifest) *model.UserCaps { return &m.Policy.DefaultUser }),
}

// sections describes all top-level keys, in the order in which Format writes them.
var sections = slices.Concat(policySections, []section{
	list(admin.SectionRoles, "role", "Named sets of permissions.",
		roleFields, func(m *admin.Manifest) *[]role { return &m.Roles }),
	list(admin.SectionIssuers, "issuer", "Identity providers whose tokens log users in.",
		issuerFields, func(m *admin.Manifest) *[]issuer { return &m.Issuers }),
	listOf(admin.SectionUsers, "user", "Users and their caps. An entry without roles sets only the caps.",
		userFields, addUser, usersOf),
	list(admin.SectionRouters, "router grant", "Grants that admit edges and interior routers.",
		routerFields, func(m *admin.Manifest) *[]admin.RouterGrant { return &m.Routers }),
	list(admin.SectionSubscriptions, "subscription", "Durable subscriptions and their limits.",
		subscriptionFields, func(m *admin.Manifest) *[]subscription { return &m.Subscriptions }),
	list(admin.SectionQueues, "queue", "Queues and their limits.",
		queueFields, func(m *admin.Manifest) *[]admin.ManifestQueue { return &m.Queues }),
	list(admin.SectionBrokers, "broker", "External AMQP 1.0 brokers.",
		brokerFields, func(m *admin.Manifest) *[]broker { return &m.Brokers }),
	list(admin.SectionBrokerRules, "broker rule", "Rules that move messages to and from the brokers.",
		brokerRuleFields, func(m *admin.Manifest) *[]model.BrokerRule { return &m.BrokerRules }),
	list(admin.SectionRevokedCertificates, "revoked certificate", "Client certificates to revoke. Only `cert unrevoke` undoes that.",
		revocationFields, func(m *admin.Manifest) *[]admin.RevokedCertificate { return &m.RevokedCertificates }),
})

// capsSection is the variant of the users section that ReadPolicy accepts. It has the caps, but no roles, passwords or logins.
var capsSection = list(admin.SectionUsers, "user", "",
	append([]field[model.UserRule]{required(text("name", "", func(u *model.UserRule) *string { return &u.Name }))},
		capFields(func(u *model.UserRule) *model.UserCaps { return &u.UserCaps })...),
	func(m *admin.Manifest) *[]model.UserRule { return &m.Policy.Users })

type (
	role         = admin.CreateRoleRequest
	subscription = admin.CreateSubscriptionRequest
	broker       = admin.ManifestBroker
)

// In each table below, the first field is the one that identifies an entry, such as a role's name.

var roleFields = []field[role]{
	required(text("name", "The role's name.", func(r *role) *string { return &r.Name })),
	texts("send", "Patterns of addresses that its users may publish to. ${user} stands for the user's name.",
		func(r *role) *[]string { return &r.Send }),
	texts("receive", "Patterns of addresses that its users may receive from.", func(r *role) *[]string { return &r.Receive }),
	texts("create", "Patterns of addresses on which its users may create durable subscriptions.",
		func(r *role) *[]string { return &r.Create }),
	texts("create-queue", "Patterns of addresses at which its users may auto-create queues.",
		func(r *role) *[]string { return &r.CreateQueue }),
	texts("forward", "Patterns of addresses to which its users may forward messages from a site.",
		func(r *role) *[]string { return &r.Forward }),
}

var revocationFields = []field[admin.RevokedCertificate]{
	required(text("serial", "The serial number in hexadecimal.", func(c *admin.RevokedCertificate) *string { return &c.Serial })),
	text("description", "Whose it was, and why it is revoked.", func(c *admin.RevokedCertificate) *string { return &c.Description }),
}

// user is an entry of the users section. Roles is nil if the entry sets only caps.
type user struct {
	admin.ManifestUser
	caps model.UserCaps
}

var userFields = append([]field[user]{
	required(text("name", "The user's name.", func(u *user) *string { return &u.Name })),
	texts("roles", "The user's roles, or [] for none. Without this field the entry sets only caps.",
		func(u *user) *[]string { return &u.Roles }),
	loginsField,
	secret("password", "Omit it for a user who logs in only with a client certificate or a token.", oneLine,
		func(u *user) *admin.Secret { return &u.Password }),
	secret("old-password", "A second valid password, while clients move to the first. Remove the field to retire it.", oneLine,
		func(u *user) *admin.Secret { return &u.OldPassword }),
}, capFields(func(u *user) *model.UserCaps { return &u.caps })...)

// addUser splits an entry between two lists: the caps go to Manifest.Policy.Users, and a user with roles goes to Manifest.Users.
// It reports whether Manifest.Users has grown.
func addUser(r *reader, u user, e *entry) (isListed bool) {
	m := &r.file.Manifest
	if u.Roles == nil || u.caps != (model.UserCaps{}) {
		m.Policy.Users = append(m.Policy.Users, model.UserRule{Name: u.Name, UserCaps: u.caps})
	}
	if u.Roles != nil {
		m.Users = append(m.Users, u.ManifestUser)
		return true
	}
	_, hasInvalidRoles := e.fields["roles"]
	for _, name := range []string{"password", "old-password", "logins"} {
		if position, isPresent := e.fields[name]; isPresent && !hasInvalidRoles {
			r.fail(e, position, fmt.Errorf("%s: an entry without roles sets only caps; add roles, or roles: [] for none", name))
		}
	}
	return false
}

// usersOf merges Manifest.Users and Manifest.Policy.Users back into entries of the users section. It is the inverse of addUser.
func usersOf(m *admin.Manifest) (users []user) {
	index := map[string]int{}
	for i, u := range m.Users {
		u.Roles = append([]string{}, u.Roles...)
		users = append(users, user{ManifestUser: u})
		index[u.Name] = i
	}
	for _, rule := range m.Policy.Users {
		if i, hasLogin := index[rule.Name]; hasLogin {
			users[i].caps = rule.UserCaps
		} else {
			users = append(users, user{Name: rule.Name, caps: rule.UserCaps})
		}
	}
	return users
}

var routerFields = []field[admin.RouterGrant]{
	required(text("name", "A node's name. A final * matches any suffix.", func(g *admin.RouterGrant) *string { return &g.Name })),
	flag("interior", "Admit an interior router, which can affect routing, instead of an edge.",
		func(g *admin.RouterGrant) *bool { return &g.Interior }),
	texts("users", "The users that may connect to it. A final * matches any suffix.",
		func(g *admin.RouterGrant) *[]string { return &g.Users }),
	texts("addresses", "Patterns of addresses that it may use.", func(g *admin.RouterGrant) *[]string { return &g.Addresses }),
}

var subscriptionFields = append([]field[subscription]{
	required(text("name", "The name that its subscribers give.", func(s *subscription) *string { return &s.Name })),
	text("owner", "The user that attaches to it. Required if the cluster requires logins.",
		func(s *subscription) *string { return &s.Owner }),
	required(addressList("address", "An address, a pattern, or a list of them. Its namespace cannot change.",
		func(s *subscription) *string { return &s.Address })),
	text("selector", "A JMS selector. A change applies to later messages.", func(s *subscription) *string { return &s.Selector }),
	flag("shared", "Let several consumers share its messages. This cannot be undone.", func(s *subscription) *bool { return &s.Shared }),
	scalar("start", "Where a new subscription starts: latest, earliest, a sequence number, an ISO 8601 time (local without a zone), or -2h.",
		func(s *subscription, text string) error {
			s.Start = human.NormalizeTime(text)
			return nil
		}, func(s *subscription) string { return quote(s.Start) }),
}, limitFields(func(s *subscription) *model.Limits { return &s.Limits })...)

var queueFields = append([]field[admin.ManifestQueue]{
	required(text("address", "The queue's address.", func(q *admin.ManifestQueue) *string { return &q.Address })),
}, limitFields(func(q *admin.ManifestQueue) *model.Limits { return &q.Limits })...)

var brokerFields = []field[broker]{
	required(text("name", "The broker's name.", func(b *broker) *string { return &b.Name })),
	required(texts("urls", "amqp:// or amqps:// URLs of its nodes, tried in turn.", func(b *broker) *[]string { return &b.URLs })),
	text("site", "This cluster's name at a hub. The default is its present name, or a single node's custom name.",
		func(b *broker) *string { return &b.Site }),
	text("hostname", "The hostname in the open frame, which selects a virtual host.", func(b *broker) *string { return &b.Hostname }),
	text("user", "The user that logs in at the broker.", func(b *broker) *string { return &b.User }),
	secret("password", "That user's password.", oneLine, func(b *broker) *admin.Secret { return &b.Password }),
	secret("ca", "PEM certificates that verify the broker.", verbatim, func(b *broker) *admin.Secret { return &b.CA }),
	secret("cert", "A PEM client certificate.", verbatim, func(b *broker) *admin.Secret { return &b.Certificate }),
	secret("key", "That certificate's PEM key.", verbatim, func(b *broker) *admin.Secret { return &b.Key }),
}

var brokerRuleFields = append([]field[model.BrokerRule]{
	required(text("name", "The rule's name.", func(r *model.BrokerRule) *string { return &r.Name })),
	required(text("broker", "The broker's name.", func(r *model.BrokerRule) *string { return &r.Broker })),
	required(oneOf(text("mode", "Which way messages move.", func(r *model.BrokerRule) *string { return (*string)(&r.Mode) }),
		string(model.BrokerOut), string(model.BrokerIn), string(model.BrokerWaypoint))),
	text("address", "The address in Posthouse.", func(r *model.BrokerRule) *string { return &r.Address }),
	text("subscription", "With mode out: the durable subscription that feeds the rule.",
		func(r *model.BrokerRule) *string { return &r.Subscription }),
	text("owner", "That subscription's owner, if its name is ambiguous.", func(r *model.BrokerRule) *string { return &r.Owner }),
	text("broker-address", "The address at the broker. The default is the address in Posthouse.",
		func(r *model.BrokerRule) *string { return &r.BrokerAddress }),
	text("broker-capability", "A terminus capability for the broker, such as queue or topic.",
		func(r *model.BrokerRule) *string { return &r.BrokerCapability }),
	quantity("prefetch", "Messages that may wait for an outcome in each direction. The default is 100, or 1,000 with forward.", setPrefetch,
		func(r *model.BrokerRule) string { return model.Count.FormatLimit(uint64(r.Prefetch)) }),
	flag("discard-unmatched", "With mode in: also take what no consumer would get.",
		func(r *model.BrokerRule) *bool { return &r.DiscardUnmatched }),
	flag("disabled", "The rule does not connect.", func(r *model.BrokerRule) *bool { return &r.Disabled }),
	flag("forward", "The broker is a Posthouse hub. The address may be a pattern, and the limits below are those of the rule's backlog.",
		func(r *model.BrokerRule) *bool { return &r.Forward }),
	text("prefix", "With forward: what precedes each address at the hub.", func(r *model.BrokerRule) *string { return &r.Prefix }),
	text("broker-subscription", "With forward and mode in: the name of the backlog at the hub. The default is unique.",
		func(r *model.BrokerRule) *string { return &r.BrokerSubscription }),
}, limitFields(func(r *model.BrokerRule) *model.Limits { return &r.Limits })...)

func setPrefetch(r *model.BrokerRule, text string) error {
	n, err := model.Count.Parse(text)
	if err != nil || n == 0 || n > math.MaxUint32 {
		return fmt.Errorf("%q is not a valid count; use 1 to %d", text, model.MaxBrokerPrefetch)
	}
	r.Prefetch = uint32(n)
	return nil
}

// ruleFields returns the fields of a policy rule or, if isDefault is set, the fields of the policy's default section.
func ruleFields(isDefault bool) (fields []field[model.Rule]) {
	docs := map[string]string{"pattern": "An address, in which * matches one word and a final # any number of words."}
	for _, limit := range model.LimitFields() {
		docs[limit.Name] = limitDoc("The most that a subscription may request", limit)
		docs["default-"+limit.Name] = limitDoc("For subscriptions that request none", limit)
	}
	for _, f := range model.Fields() {
		row := quantity(f.Name, docs[f.Name], f.Set, f.Get)
		switch {
		case isDefault && f.RuleOnly:
			continue
		case f.Name == "pattern" || strings.HasSuffix(f.Name, "-address"):
			row = scalar(f.Name, docs[f.Name], f.Set, func(r *model.Rule) string { return quote(f.Get(r)) })
			row.required = f.Name == "pattern"
		case f.Name == "namespace-depth":
			row.schema = quantitySchema(0)
		case f.Values != nil:
			row = oneOf(row, f.Values...)
		case f.Unset == "false":
			row = oneOf(row, "true", "false")
		}
		fields = append(fields, row)
	}
	return fields
}

func limitDoc(subject string, f model.LimitField) string {
	return fmt.Sprintf("%s: %s (%s or %s).", subject, f.Usage, f.Unit, f.Keyword())
}

func limitFields[T any](at func(*T) *model.Limits) (fields []field[T]) {
	for _, f := range model.LimitFields() {
		fields = append(fields, quantity(f.Name, limitDoc("Limit", f),
			func(v *T, text string) error { return f.Set(at(v), text) },
			func(v *T) string { return f.Get(at(v)) }))
	}
	overflow := scalar("overflow", "What happens at a limit.",
		func(v *T, text string) error { return at(v).Overflow.UnmarshalText([]byte(text)) },
		func(v *T) string { return at(v).Overflow.String() })
	return append(fields, oneOf(overflow, model.OverflowNames()...))
}

func capFields[T any](at func(*T) *model.UserCaps) (fields []field[T]) {
	for _, f := range model.UserFields() {
		fields = append(fields, quantity(f.Name, "Cap: "+f.Usage+".",
			func(v *T, text string) error { return f.Set(at(v), text) },
			func(v *T) string { return f.Get(at(v)) }))
	}
	return fields
}

// field describes one key of a mapping that is read into a T.
type field[T any] struct {
	name, doc string
	required  bool
	schema    object // the JSON Schema of the value
	// read parses value and stores the result in *to. An error need not name the field, because readFields adds the name.
	read func(r *reader, e *entry, value ast.Node, to *T) error
	// write returns the value as one line of YAML, or "" if the field is unset.
	write func(w *writer, from *T) string
}

func required[T any](f field[T]) field[T] {
	f.required = true
	return f
}

// scalar describes a field with a single value. The getter must return valid YAML, quoted if necessary.
func scalar[T any](name, doc string, set func(*T, string) error, get func(*T) string) field[T] {
	return field[T]{
		name: name, doc: doc, schema: object{"type": "string"},
		read: func(_ *reader, _ *entry, value ast.Node, to *T) error {
			text, err := scalarText(value)
			if err != nil {
				return err
			}
			return set(to, text)
		},
		write: func(_ *writer, from *T) string { return get(from) },
	}
}

// quantity is like scalar, but the schema also accepts a positive integer.
func quantity[T any](name, doc string, set func(*T, string) error, get func(*T) string) field[T] {
	f := scalar(name, doc, set, get)
	f.schema = quantitySchema(1)
	return f
}

func quantitySchema(minimum int) object {
	return object{"anyOf": []object{{"type": "integer", "minimum": minimum}, {"type": "string"}}}
}

func text[T any](name, doc string, at func(*T) *string) field[T] {
	set := func(v *T, text string) error {
		*at(v) = text
		return nil
	}
	return scalar(name, doc, set, func(v *T) string { return quote(*at(v)) })
}

// addressList is a text field that may also be written as a YAML list. The items of a list are joined with commas.
func addressList[T any](name, doc string, at func(*T) *string) field[T] {
	single := text(name, doc, at)
	several := texts(name, doc, func(items *[]string) *[]string { return items })
	f := single
	f.schema = object{"oneOf": []object{single.schema, several.schema}}
	f.read = func(r *reader, e *entry, value ast.Node, to *T) error {
		if value.Type() != ast.SequenceType {
			return single.read(r, e, value, to)
		}
		var items []string
		err := several.read(r, e, value, &items)
		*at(to) = strings.Join(items, ",")
		return err
	}
	return f
}

func flag[T any](name, doc string, at func(*T) *bool) field[T] {
	set := func(v *T, text string) error {
		*at(v) = text == "true"
		return nil
	}
	get := func(v *T) string {
		if *at(v) {
			return "true"
		}
		return ""
	}
	return oneOf(scalar(name, doc, set, get), "true", "false")
}

// oneOf restricts a scalar field to the given values.
func oneOf[T any](f field[T], values ...string) field[T] {
	var enum []any
	for _, v := range values {
		enum = append(enum, v)
		// YAML parses an unquoted 3 or true as a number or a boolean, so the schema must list that typed value as well as the
		// string.
		if n, err := strconv.Atoi(v); err == nil {
			enum = append(enum, n)
		} else if v == "true" || v == "false" {
			enum = append(enum, v == "true")
		}
	}
	f.schema = object{"enum": enum}
	read := f.read
	f.read = func(r *reader, e *entry, value ast.Node, to *T) error {
		if text, err := scalarText(value); err == nil && !slices.Contains(values, text) {
			return fmt.Errorf("%q is not one of %s", text, strings.Join(values, ", "))
		}
		return read(r, e, value, to)
	}
	return f
}

// texts describes a list of strings. An absent field leaves the slice nil, whereas [] yields an empty, non-nil slice.
func texts[T any](name, doc string, at func(*T) *[]string) field[T] {
	return field[T]{
		name: name, doc: doc, schema: object{"type": "array", "items": object{"type": "string"}},
		read: func(_ *reader, _ *entry, value ast.Node, to *T) error {
			items, ok := value.(*ast.SequenceNode)
			if !ok {
				return errors.New(`takes a list; write it in brackets, as in ["a", "b"]`)
			}
			*at(to) = []string{}
			for _, item := range items.Values {
				text, err := scalarText(item)
				if err != nil {
					return err
				}
				*at(to) = append(*at(to), text)
			}
			return nil
		},
		write: func(_ *writer, from *T) string {
			if *at(from) == nil {
				return ""
			}
			var items []string
			for _, text := range *at(from) {
				items = append(items, quote(text))
			}
			return "[" + strings.Join(items, ", ") + "]"
		},
	}
}
