package model

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
)

// QueueOwner is the owner of all queues, and is not a real user.
const QueueOwner = "$operator"

// UserPolicy is the part of a Policy that caps each user's resources.
type UserPolicy struct {
	// Users holds the caps of individual users. DefaultUser applies to users without an entry in Users, and supplies the caps
	// that an entry leaves unset.
	Users       []UserRule
	DefaultUser UserCaps

	byName map[string]UserCaps // set by prepare
}

// UserRule holds the caps of one user.
type UserRule struct {
	Name string
	UserCaps
}

// UserCaps bounds one user's resources. As in Limits, 0 means unset, and Unlimited turns a cap off.
type UserCaps struct {
	MaxSubscriptions uint64
	MaxBytes         uint64 // the sum of the subscriptions' max-bytes limits
	MaxQueues        uint64
	MaxConnections   uint64 // at each node
	MaxLinks         uint64 // at each node
	MaxPublishRate   uint64 // messages per second at each node
}

// UserField describes one member of UserCaps.
type UserField struct {
	Name   string
	Usage  string
	unit   Unit
	number protowire.Number // the field number in the binary encoding; never reuse a number
	at     func(*UserCaps) *uint64
}

var userFields = []UserField{
	{"max-subscriptions", "durable subscriptions per user", Count, 2, func(c *UserCaps) *uint64 { return &c.MaxSubscriptions }},
	{"max-bytes", "sum of max-bytes over a user's subscriptions", Bytes, 3, func(c *UserCaps) *uint64 { return &c.MaxBytes }},
	{"max-queues", "queues that a user creates", Count, 4, func(c *UserCaps) *uint64 { return &c.MaxQueues }},
	{"max-connections", "connections per user at each node", Count, 5, func(c *UserCaps) *uint64 { return &c.MaxConnections }},
	{"max-links", "links per user at each node", Count, 6, func(c *UserCaps) *uint64 { return &c.MaxLinks }},
	{"max-publish-rate", "messages per second that a user publishes at each node", Count, 7, func(c *UserCaps) *uint64 { return &c.MaxPublishRate }},
}

// UserFields returns the table of user caps. The caller must not modify the table.
func UserFields() []UserField { return userFields }

// Get returns the cap in the form that Set parses, or "" if the cap is unset.
func (f *UserField) Get(c *UserCaps) string { return f.unit.FormatLimit(*f.at(c)) }

// Set parses text, which is a positive quantity or "none", and stores the value in c.
func (f *UserField) Set(c *UserCaps, text string) error {
	return f.unit.parseLimit(f.at(c), text, true)
}

// CapsFor returns a user's effective caps. Unset caps are Unlimited, as are all caps of system users, whose names begin
// with '$'.
func (u *UserPolicy) CapsFor(name string) UserCaps {
	if strings.HasPrefix(name, "$") {
		return UserCaps{}.withDefaults(UserCaps{})
	}
	caps := u.byName[name]
	if u.byName == nil {
		if i := slices.IndexFunc(u.Users, func(r UserRule) bool { return r.Name == name }); i >= 0 {
			caps = u.Users[i].UserCaps
		}
	}
	return caps.withDefaults(u.DefaultUser)
}

// withDefaults fills each unset cap from defaults, or else with Unlimited.
func (c UserCaps) withDefaults(defaults UserCaps) UserCaps {
	return UserCaps{
		MaxSubscriptions: cmp.Or(c.MaxSubscriptions, defaults.MaxSubscriptions, Unlimited),
		MaxBytes:         cmp.Or(c.MaxBytes, defaults.MaxBytes, Unlimited),
		MaxQueues:        cmp.Or(c.MaxQueues, defaults.MaxQueues, Unlimited),
		MaxConnections:   cmp.Or(c.MaxConnections, defaults.MaxConnections, Unlimited),
		MaxLinks:         cmp.Or(c.MaxLinks, defaults.MaxLinks, Unlimited),
		MaxPublishRate:   cmp.Or(c.MaxPublishRate, defaults.MaxPublishRate, Unlimited),
	}
}

// Entries returns the caps that are set.
func (c *UserCaps) Entries() (list []Entry) {
	for _, f := range userFields {
		if text := f.Get(c); text != "" {
			list = append(list, Entry{f.Name, text})
		}
	}
	return list
}

// Entries returns the user's name and the caps that are set.
func (r *UserRule) Entries() []Entry {
	return append([]Entry{{"name", r.Name}}, r.UserCaps.Entries()...)
}

func (u *UserPolicy) prepare() {
	u.byName = make(map[string]UserCaps, len(u.Users))
	for _, r := range u.Users {
		u.byName[r.Name] = r.UserCaps
	}
}

func (u *UserPolicy) validate() error {
	seen := make(map[string]bool, len(u.Users))
	for i, r := range u.Users {
		switch {
		case r.Name == "":
			return fmt.Errorf("policy: user %d has no name", i+1)
		case strings.HasPrefix(r.Name, "$"):
			return fmt.Errorf("policy of user %q: names that begin with $ are reserved for the system", r.Name)
		case seen[r.Name]:
			return fmt.Errorf("policy: duplicate user %q; put all caps in one rule", r.Name)
		}
		seen[r.Name] = true
	}
	return nil
}
