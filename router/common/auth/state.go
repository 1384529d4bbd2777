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

// QueueOwner owns all queues. It is not a user.
const QueueOwner = model.QueueOwner

// MaxStateBytes bounds an encoded State, which must fit into one packet between nodes. It allows for about 8,000 users
// with passwords.
const MaxStateBytes = 3 << 20

// State holds the cluster's users, roles, router grants and external brokers, by name. A State that a Guard holds is immutable.
type State struct {
	// Version increases with every change.
	Version uint64 `json:"version"`
	// Key is random, and set by the first change. It tells the versions of two clusters apart, and derives the salts that
	// unknown users appear to have.
	Key     []byte            `json:"key,omitempty"`
	Users   map[string]*User  `json:"users"`
	Roles   map[string]*Role  `json:"roles"` // without the built-in roles
	Routers map[string]*Grant `json:"routers"`
	// RevokedCertificates maps the Serial of each revoked client certificate to a description. It is not part of a User,
	// because a revocation must outlast the user's removal.
	RevokedCertificates map[string]string `json:"revokedCertificates,omitempty"`
	// Brokers are here because they hold credentials, which only members may know. The map may be nil.
	Brokers map[string]*model.Broker `json:"brokers,omitempty"`
	// Issuers sign the tokens that User.Logins accept. The map may be nil.
	Issuers map[string]*Issuer `json:"issuers,omitempty"`
}

// User is an account.
type User struct {
	// ID is random and never changes. It tells the user from an earlier one of the same name. Only the routers that are granted
	// the user know it, so only they can derive the user's deduplication keys.
	ID       string    `json:"id"`
	Roles    []string  `json:"roles,omitempty"`
	Password *Verifier `json:"password,omitempty"` // nil: only a certificate or a token authenticates the user
	// OldPassword is valid too, until clients have moved to Password. It is nil if Password is. The two share their salt
	// and iterations, because SCRAM announces those before the client proves a password.
	OldPassword *Verifier `json:"oldPassword,omitempty"`
	Tokens      []Token   `json:"tokens,omitempty"`
	Logins      []Binding `json:"logins,omitempty"`
}

// NewUser returns a user with neither roles nor credentials.
func NewUser() *User { return &User{ID: rand.Text()[:16]} }

// Role holds the address patterns (see model.Match) of each Action. In them, UserVariable stands for the user's name.
type Role struct {
	Send        []string `json:"send,omitempty"`
	Receive     []string `json:"receive,omitempty"`
	Create      []string `json:"create,omitempty"`
	CreateQueue []string `json:"createQueue,omitempty"`
	// Forward lets a forwarding rule bring messages, with their user-ids and gaps. It also needs Send.
	Forward []string `json:"forward,omitempty"`
}

// UserVariable stands for the user's name in the patterns of a Role.
const UserVariable = model.UserVariable

// Level is a degree of access to the admin API. Each includes those before it.
type Level uint8

// The levels from Monitor on are also the built-in roles. The zero Level is invalid, so that an API route cannot omit its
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

// BackupRole is the built-in role that may create backups. It is not a Level, because it includes no other role.
const BackupRole = "backup"

// BuiltInRole returns the level of a built-in role, or false if name is not one.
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

// Grant limits a router or edge that is not a cluster member. A nil *Grant allows everything.
type Grant struct {
	// Interior admits an interior router, which takes part in routing and talks to the shards. Otherwise it admits an edge.
	Interior  bool     `json:"interior,omitempty"`
	Users     []string `json:"users,omitempty"`     // names; a final * matches any suffix
	Addresses []string `json:"addresses,omitempty"` // patterns; see model.Match
}

// AllowsUser reports whether the router may act for a user. Names that begin with $ belong to the system.
func (g *Grant) AllowsUser(user string) bool {
	return g == nil || (!strings.HasPrefix(user, "$") && slices.ContainsFunc(g.Users, func(p string) bool { return matchName(p, user) }))
}

// Payer returns the user to charge for what the router requests in the name of user. A router can neither use up the caps
// of a user that it is not granted, nor avoid all caps: Anonymous is charged instead.
func (g *Grant) Payer(user string) string {
	if user == "" || !g.AllowsUser(user) {
		return Anonymous
	}
	return user
}

// NarrowingLoss describes what clients lose if next replaces g, the grant called name. It is empty if next allows all that g does.
// Neither may be nil.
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
		panic("auth: encode the state: " + err.Error()) // unreachable: every time in it is in range
	}
	return b
}

// Restrict returns the part of s that a router which is not a member may know: its own users and their roles. An edge does
// not get the grants of other routers either, because it checks none.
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

// GrantOf returns the grant with the longest name that matches a router, or nil if there is none.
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

// HasAdministrator reports whether some user has the role administrator and a password. Tokens expire, and
// certificates do not work for the admin API.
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

// CheckUserName returns an error unless name can be a user's. The excluded characters have a meaning in address patterns
// or in HTTP basic authentication.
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
