package auth

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/posthouse/posthouse/router/common/model"
)

// Anonymous is the user name of clients that have not logged in.
const Anonymous = "anonymous"

// QueueOwner is the reserved name that is recorded as the owner of every queue. It is not a user.
const QueueOwner = model.QueueOwner

// MaxStateBytes is the maximum size of an encoded State, which must fit into one packet between nodes. The limit allows for about
// 8,000 users with passwords.
const MaxStateBytes = 3 << 20

// State holds the cluster's users, roles, router grants and external brokers, by name. A State that a Guard holds is immutable.
type State struct {
	// Version increases with every change.
	Version uint64 `json:"version"`
	// Key is a random value, set when the State first changes. It tells apart the States of different clusters, whose versions
	// are not comparable. It also seeds the fake SCRAM salts of unknown users (see decoyVerifier).
	Key     []byte            `json:"key,omitempty"`
	Users   map[string]*User  `json:"users"`
	Roles   map[string]*Role  `json:"roles"` // without the built-in roles
	Routers map[string]*Grant `json:"routers"`
	// RevokedCertificates maps the Serial of each revoked client certificate to a description. Revocations are not part of a
	// User, because a revocation must remain after the user is removed.
	RevokedCertificates map[string]string `json:"revokedCertificates,omitempty"`
	// Brokers are the external brokers. They are kept in the State because they hold credentials, and are never sent to
	// non-members. The map may be nil.
	Brokers map[string]*model.Broker `json:"brokers,omitempty"`
	// Issuers are the identity providers whose JWTs users can log in with (see User.Logins). The map may be nil.
	Issuers map[string]*Issuer `json:"issuers,omitempty"`
}

// User holds the roles and credentials of one user.
type User struct {
	// ID is random and never changes, so it distinguishes the user from an earlier user of the same name. The ID is also a secret
	// from which the user's deduplication keys are derived. Only routers that may serve the user receive it.
	ID       string    `json:"id"`
	Roles    []string  `json:"roles,omitempty"`
	Password *Verifier `json:"password,omitempty"` // nil: only a certificate or a token authenticates the user
	// OldPassword is the previous password, which remains valid while clients switch to the new one. It is nil if Password is
	// nil. The two verifiers must share the salt and the iteration count, because in SCRAM the server announces these values
	// before it knows which password the client has.
	OldPassword *Verifier `json:"oldPassword,omitempty"`
	Tokens      []Token   `json:"tokens,omitempty"`
	Logins      []Binding `json:"logins,omitempty"`
}

// NewUser returns a user with neither roles nor credentials.
func NewUser() *User { return &User{ID: rand.Text()[:16]} }

// Role holds the address patterns (see model.Match) on which each Action is permitted. In the patterns, UserVariable stands for
// the user's name.
type Role struct {
	Send        []string `json:"send,omitempty"`
	Receive     []string `json:"receive,omitempty"`
	Create      []string `json:"create,omitempty"`
	CreateQueue []string `json:"createQueue,omitempty"`
	// Forward lets a forwarding rule bring in messages from another cluster, with their user-ids and gaps. The rule also needs
	// Send.
	Forward []string `json:"forward,omitempty"`
}

// UserVariable stands for the user's name in the patterns of a Role.
const UserVariable = model.UserVariable

// Level is a degree of access to the admin API. Each level includes the lower levels.
type Level uint8

// Monitor, Operator and Administrator are also built-in roles. The zero Level is invalid, so that an API route cannot omit its
// level by accident.
const (
	LoggedIn      Level = iota + 1 // any user
	Monitor                        // reads status, but no messages
	Operator                       // manages subscriptions, backlogs and connections
	Administrator                  // everything, on every address
)

// String returns the name of the level's role.
func (l Level) String() string {
	return [...]string{"invalid", "any", "monitor", "operator", "administrator"}[l]
}

// BackupRole is the built-in role that may create backups. It is not a Level, because a Level includes the lower levels, whereas
// this role includes no other role.
const BackupRole = "backup"

// BuiltInRole returns the level of a built-in role, or false if name is not a built-in role.
func BuiltInRole(name string) (Level, bool) {
	if name == BackupRole {
		return LoggedIn, true
	}
	for l := Monitor; l <= Administrator; l++ {
		if l.String() == name {
			return l, true
		}
	}
	return 0, false
}

// Grant admits a router that is not a cluster member, and lists the users and addresses that the router may serve. A nil *Grant
// allows everything.
type Grant struct {
	// Interior admits the router as an interior router, which takes part in routing and talks to the shards. If Interior is
	// false, the router is admitted as an edge, which only connects its clients to one interior router.
	Interior  bool     `json:"interior,omitempty"`
	Users     []string `json:"users,omitempty"`     // names; a final * matches any suffix
	Addresses []string `json:"addresses,omitempty"` // patterns; see model.Match
}

// AllowsUser reports whether the router may act for a user. Only a nil Grant allows the system's names, which begin with $.
func (g *Grant) AllowsUser(user string) bool {
	return g == nil || (!strings.HasPrefix(user, "$") && slices.ContainsFunc(g.Users, func(p string) bool { return matchName(p, user) }))
}

// Payer returns the user whose caps (resource limits) a request counts against, when the router makes the request in a user's
// name. If the name is empty or the grant does not allow it, the result is Anonymous. So a router can neither use up the caps of
// a user outside its grant, nor evade the caps by naming no user.
func (g *Grant) Payer(user string) string {
	if user == "" || !g.AllowsUser(user) {
		return Anonymous
	}
	return user
}

// NarrowingLoss describes what clients lose if a new grant replaces g, which has the given name. The result is empty if the new
// grant allows everything that g allows. Neither grant may be nil.
func (g *Grant) NarrowingLoss(name string, next *Grant) string {
	losesUser := slices.ContainsFunc(g.Users, func(user string) bool { return !next.AllowsUser(user) })
	losesAddress := slices.ContainsFunc(g.Addresses, func(pattern string) bool { return !next.AllowsAddress(pattern) })
	if losesUser || losesAddress || g.Interior != next.Interior {
		return fmt.Sprintf("narrows the router grant %s, and closes the connections and links that it no longer allows", name)
	}
	return ""
}

// AllowsAddress reports whether the router may use an address.
func (g *Grant) AllowsAddress(address string) bool {
	address, _ = model.CutWaypointOutput(address)
	return g == nil || matchAny(g.Addresses, address)
}

func matchName(pattern, name string) bool {
	prefix, wildcard := strings.CutSuffix(pattern, "*")
	return name == pattern || (wildcard && strings.HasPrefix(name, prefix))
}

// matchAny reports whether each element of address, which may be a list, matches one of the patterns.
func matchAny(patterns []string, address string) bool {
	return model.EveryElement(address, func(element string) bool {
		return slices.ContainsFunc(patterns, func(p string) bool { return model.Match(p, element) })
	})
}

// NewState returns the State of a new cluster.
func NewState() *State {
	return &State{Users: map[string]*User{}, Roles: map[string]*Role{}, Routers: map[string]*Grant{}, RevokedCertificates: map[string]string{}}
}

// Decode decodes the result of Encode. Empty input is the State of a new cluster.
func Decode(b []byte) (*State, error) {
	s := NewState()
	if len(b) == 0 {
		return s, nil
	}
	if err := json.Unmarshal(b, s); err != nil {
		return nil, fmt.Errorf("decode users and roles: %w", err)
	}
	optionalHasNil := (s.Brokers != nil && hasNil(s.Brokers)) || (s.Issuers != nil && hasNil(s.Issuers))
	if hasNil(s.Users) || hasNil(s.Roles) || hasNil(s.Routers) || optionalHasNil {
		return nil, fmt.Errorf("decode users and roles: version %d has a null entry", s.Version)
	}
	return s, nil
}

func hasNil[T any](m map[string]*T) bool {
	return m == nil || slices.Contains(slices.Collect(maps.Values(m)), nil)
}

// Encode returns the State as JSON. The result contains verifiers and passwords, and must not be logged.
func (s *State) Encode() []byte {
	b, err := json.Marshal(s)
	if err != nil {
		panic("auth: encode the state: " + err.Error()) // unreachable: only an out-of-range time.Time could fail, and a State has none
	}
	return b
}

// Restrict returns the part of s that a non-member router may know: the users that the router's grant allows, and the roles of
// those users. Brokers and the issuers' console clients are omitted. An edge also gets only its own grant, because an edge never
// checks other routers.
func (s *State) Restrict(router string) *State {
	part, g := *s, cmp.Or(s.GrantOf(router), &Grant{})
	part.Users, part.Roles, part.Brokers = map[string]*User{}, map[string]*Role{}, nil
	part.Issuers = s.publicIssuers()
	for name, u := range s.Users {
		if !g.AllowsUser(name) {
			continue
		}
		part.Users[name] = u
		for _, name := range u.Roles {
			if role := s.Roles[name]; role != nil { // built-in roles are not stored
				part.Roles[name] = role
			}
		}
	}
	if !g.Interior {
		part.Routers = map[string]*Grant{router: g}
	}
	return &part
}

// GrantOf returns the grant that applies to a router, or nil. A grant with the router's exact name wins. Otherwise the matching
// wildcard name, such as "edge-*", with the longest prefix wins.
func (s *State) GrantOf(router string) *Grant {
	if g := s.Routers[router]; g != nil {
		return g
	}
	for n := len(router); n >= 0; n-- {
		if g := s.Routers[router[:n]+"*"]; g != nil {
			return g
		}
	}
	return nil
}

// HasAdministrator reports whether some user has both the administrator role and a password. Other credentials do not count,
// because tokens expire, and certificates do not work for the admin API.
func (s *State) HasAdministrator() bool {
	for _, u := range s.Users {
		if u.Password != nil && slices.Contains(u.Roles, Administrator.String()) {
			return true
		}
	}
	return false
}

// FindToken returns the token with the given ID and the name of its user, or nil.
func (s *State) FindToken(id string) (user string, t *Token) {
	for name, u := range s.Users {
		for i := range u.Tokens {
			if u.Tokens[i].ID == id {
				return name, &u.Tokens[i]
			}
		}
	}
	return "", nil
}

const maxNameBytes = 128

// CheckUserName returns an error unless name is a valid user name. The excluded characters have a meaning in address patterns or
// in HTTP basic authentication.
func CheckUserName(name string) error {
	switch {
	case name == Anonymous:
		return fmt.Errorf("%q is reserved for clients that have not logged in", name)
	case strings.HasPrefix(name, "_temp"): // "${user}/#" would match the temporary addresses of all users
		return fmt.Errorf("%.200q is reserved: a user name cannot begin with _temp", name)
	case name == "" || len(name) > maxNameBytes || name != strings.TrimSpace(name) || !utf8.ValidString(name) ||
		strings.ContainsAny(name, "*#/:$") || strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsPrint(r) }):
		return fmt.Errorf("%.200q is not a user name; use 1 to %d bytes of printable text without * # / : $", name, maxNameBytes)
	}
	return nil
}

var (
	roleName   = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$`)
	routerName = regexp.MustCompile(`^([A-Za-z0-9][A-Za-z0-9._-]{0,63}\*?|\*)$`)
)

// Check validates a role and its name.
func (r *Role) Check(name string) error {
	if !roleName.MatchString(name) {
		return fmt.Errorf("name: %.200q is not a role name; use up to 64 letters, digits and . _ -", name)
	}
	for action, patterns := range r.patterns() {
		for _, p := range patterns {
			if strings.Contains(strings.ReplaceAll(p, UserVariable, ""), "${") {
				return fmt.Errorf("%s: %q has an unknown variable; the only one is %s", Action(action), p, UserVariable)
			}
			if _, err := model.ParsePattern(p); err != nil {
				return fmt.Errorf("%s: %w", Action(action), err)
			}
		}
	}
	return nil
}

// patterns returns the role's patterns by Action.
func (r *Role) patterns() [numActions][]string {
	return [...][]string{r.Send, r.Receive, r.Create, r.CreateQueue, r.Forward}
}

// Check validates a grant and its name.
func (g *Grant) Check(name string) error {
	if !routerName.MatchString(name) {
		return fmt.Errorf("name: %.200q is neither a node name nor a prefix followed by *", name)
	}
	for _, user := range g.Users {
		if prefix, wildcard := strings.CutSuffix(user, "*"); user != Anonymous && (!wildcard || prefix != "") {
			if err := CheckUserName(prefix); err != nil {
				return fmt.Errorf("users: %w; a final * matches any suffix", err)
			}
		}
	}
	for _, p := range g.Addresses {
		if strings.Contains(p, "${") {
			return fmt.Errorf("addresses: %q has a variable, which only a role can have; use * or #", p)
		}
		if _, err := model.ParsePattern(p); err != nil {
			return fmt.Errorf("addresses: %w", err)
		}
	}
	return nil
}
