package config

import (
	"bytes"
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/waypoint/model"
)

// UserFieldNames lists what a rule for a user can say, the name first.
func UserFieldNames() []string {
	names := []string{"name"}
	for _, f := range model.UserFields() {
		names = append(names, f.Name)
	}
	return names
}

// users declares what a policy says of users.
func (t *table) users(u *model.UserPolicy) {
	for _, f := range model.UserFields() {
		t.value("default-user."+f.Name, "", "", value{set: func(text string) error { return f.Set(&u.DefaultUser, text) }})
	}
	t.list("users", UserFieldNames(), "", func() { u.Users = nil }, func(r map[string]string) error {
		var rule model.UserRule
		if rule.Name = r["name"]; rule.Name == "" || strings.HasPrefix(rule.Name, "$") {
			return fmt.Errorf("the name %q is nobody's; write that of a user, or put what is for all others into default-user", rule.Name)
		}
		for _, other := range u.Users {
			if other.Name == rule.Name {
				return fmt.Errorf("the name %q stands twice; give each user one entry", rule.Name)
			}
		}
		for _, f := range model.UserFields() {
			if text, ok := r[f.Name]; ok {
				if err := f.Set(&rule.UserCaps, text); err != nil {
					return &fieldError{f.Name, err}
				}
			}
		}
		u.Users = append(u.Users, rule)
		return nil
	})
}

// SaidOfUser lists the caps that are said.
func SaidOfUser(c *model.UserCaps) (list []Statement) {
	for _, f := range model.UserFields() {
		if text := f.Get(c); text != "" {
			list = append(list, Statement{f.Name, text})
		}
	}
	return list
}

func saidByRule(r *model.UserRule) []Statement {
	return append([]Statement{{"name", r.Name}}, SaidOfUser(&r.UserCaps)...)
}

func writeUsersYAML(b *bytes.Buffer, u *model.UserPolicy) {
	if said := SaidOfUser(&u.DefaultUser); len(said) > 0 {
		b.WriteString("default-user:\n")
		for _, s := range said {
			fmt.Fprintf(b, "  %s\n", s)
		}
	}
	for i := range u.Users {
		if i == 0 {
			b.WriteString("users:\n")
		}
		for n, s := range saidByRule(&u.Users[i]) {
			fmt.Fprintf(b, "  %c %s\n", "- "[min(n, 1)], s)
		}
	}
}
