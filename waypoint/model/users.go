package model

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
)

// UserPolicy is the part of a Policy that bounds what users take, each of them with all its durable subscriptions together.
type UserPolicy struct {
	// Users are rules for those with these names. DefaultUser is for all others, and says what a rule does not say.
	Users       []UserRule
	DefaultUser UserCaps

	named map[string]UserCaps // prepare
}

// UserRule has the caps of one user.
type UserRule struct {
	Name string
	UserCaps
}

// UserCaps bound a user's durable subscriptions. 0 is not said, Unlimited is no cap.
type UserCaps struct {
	MaxSubscriptions uint64
	MaxBytes         uint64 // the sum of their limits max-bytes, so of all their backlogs
}

// UserField is one cap, by its name in files.
type UserField struct {
	Name   string
	Usage  string
	unit   Unit
	number protowire.Number // in the binary encoding; never reuse one
	at     func(*UserCaps) *uint64
}

var userFields = []UserField{
	{"max-subscriptions", "durable subscriptions of a user", Count, 2, func(c *UserCaps) *uint64 { return &c.MaxSubscriptions }},
	{"max-bytes", "bytes in all backlogs of a user: the sum of the max-bytes of its subscriptions", Bytes, 3, func(c *UserCaps) *uint64 { return &c.MaxBytes }},
}

// UserFields lists the caps that a user can have.
func UserFields() []UserField { return userFields }

// Get is the cap as text that Set reads; "": none is said.
func (f *UserField) Get(c *UserCaps) string { return f.unit.FormatLimit(*f.at(c)) }

// Set reads a cap: a quantity above 0, or none.
func (f *UserField) Set(c *UserCaps, text string) error {
	return f.unit.parseLimit(f.at(c), text, true)
}

// CapsFor gives the caps of a user. What nobody has said is Unlimited, and so is all for names that begin with $, which no user has.
func (u *UserPolicy) CapsFor(name string) UserCaps {
	if strings.HasPrefix(name, "$") {
		return UserCaps{MaxSubscriptions: Unlimited, MaxBytes: Unlimited}
	}
	caps, found := u.named[name]
	if u.named == nil {
		if i := slices.IndexFunc(u.Users, func(r UserRule) bool { return r.Name == name }); i >= 0 {
			caps, found = u.Users[i].UserCaps, true
		}
	}
	if !found {
		caps = u.DefaultUser
	}
	return UserCaps{
		MaxSubscriptions: cmp.Or(caps.MaxSubscriptions, u.DefaultUser.MaxSubscriptions, Unlimited),
		MaxBytes:         cmp.Or(caps.MaxBytes, u.DefaultUser.MaxBytes, Unlimited),
	}
}

// prepare makes CapsOf fast where there are many users.
func (u *UserPolicy) prepare() {
	u.named = make(map[string]UserCaps, len(u.Users))
	for _, r := range u.Users {
		u.named[r.Name] = r.UserCaps
	}
}

func (u *UserPolicy) validate() error {
	seen := make(map[string]bool, len(u.Users))
	for i, r := range u.Users {
		switch {
		case r.Name == "":
			return fmt.Errorf("policy: user %d has no name", i+1)
		case strings.HasPrefix(r.Name, "$"):
			return fmt.Errorf("policy of the user %q: names that begin with $ belong to the routers", r.Name)
		case seen[r.Name]:
			return fmt.Errorf("policy: the user %q stands twice; put all caps in one rule", r.Name)
		}
		seen[r.Name] = true
	}
	return nil
}

// compareUsers lists what changes in the caps of users: of all others first, then by name.
func compareUsers(from, to *UserPolicy) (list []RuleDiff) {
	add := func(d RuleDiff, a, b UserCaps) {
		for _, f := range userFields {
			if x, y := f.Get(&a), f.Get(&b); x != y {
				d.Fields = append(d.Fields, FieldDiff{f.Name, x, y})
			}
		}
		if d.Added || d.Removed || len(d.Fields) > 0 {
			list = append(list, d)
		}
	}
	add(RuleDiff{IsUser: true}, from.DefaultUser, to.DefaultUser)
	was, is := map[string]UserCaps{}, map[string]UserCaps{}
	var names []string
	for _, r := range from.Users {
		was[r.Name], names = r.UserCaps, append(names, r.Name)
	}
	for _, r := range to.Users {
		is[r.Name], names = r.UserCaps, append(names, r.Name)
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		_, had := was[name]
		_, has := is[name]
		add(RuleDiff{IsUser: true, User: name, Added: !had, Removed: !has}, was[name], is[name])
	}
	return list
}
