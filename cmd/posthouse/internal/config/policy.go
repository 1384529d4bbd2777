package config

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// ReadPolicy parses a policy file, in YAML or JSON. Its "policies" list has the same schema as that of a node's
// configuration. Unknown keys are errors. An error starts with file and the position.
func ReadPolicy(file string, data []byte) (*admin.PolicyDocument, error) {
	p := new(admin.PolicyDocument)
	t := &table{byKey: map[string]*setting{}, help: "see `posthouse policy apply --help`"}
	t.value("version", "", "", text("", &p.Version))
	for _, f := range model.Fields() {
		t.value("default."+f.Name, "", "", value{set: func(text string) error {
			if f.RuleOnly {
				return errors.New(`can only be set in a rule; use the pattern "#" to match every address`)
			}
			return f.Set(&p.Default, text)
		}})
	}
	t.list("policies", model.FieldNames(), "", func() { p.Rules = nil }, addRule(&p.Rules))
	for _, f := range model.UserFields() {
		t.value("default-user."+f.Name, "", "", value{set: func(text string) error { return f.Set(&p.DefaultUser, text) }})
	}
	t.list("users", model.UserFieldNames(), "", func() { p.Users = nil }, addUserRule(&p.Users))

	if err := t.readYAML(file, data); err != nil {
		return nil, err
	}
	if !slices.ContainsFunc(t.settings, func(s *setting) bool { return s.source != "" }) {
		return nil, fmt.Errorf("%s: the policy is empty; use `policies: []` for a policy without rules", file)
	}
	if invalid := validateRules(p.Rules); invalid != nil {
		return nil, t.locate(invalid)
	}
	return p, nil
}

// addUserRule returns a function that parses a record as a user rule and appends it to *to.
func addUserRule(to *[]model.UserRule) func(map[string]string) error {
	return func(r map[string]string) error {
		rule := model.UserRule{Name: r["name"]}
		if rule.Name == "" || strings.HasPrefix(rule.Name, "$") {
			return fmt.Errorf("%q is not a user name; use default-user for all unlisted users", rule.Name)
		}
		if slices.ContainsFunc(*to, func(other model.UserRule) bool { return other.Name == rule.Name }) {
			return fmt.Errorf("duplicate name %q; give each user one entry", rule.Name)
		}
		for _, f := range model.UserFields() {
			if text, ok := r[f.Name]; ok {
				if err := f.Set(&rule.UserCaps, text); err != nil {
					return &fieldError{f.Name, err}
				}
			}
		}
		*to = append(*to, rule)
		return nil
	}
}

// WritePolicy writes a policy as YAML that ReadPolicy accepts.
func WritePolicy(w io.Writer, p *admin.PolicyDocument) error {
	var b bytes.Buffer
	mapping := func(key string, entries []model.Entry) {
		if len(entries) > 0 {
			b.WriteString(key + ":\n")
		}
		for _, e := range entries {
			fmt.Fprintf(&b, "  %s\n", FormatEntry(e))
		}
	}
	item := func(entries []model.Entry) {
		for i, e := range entries {
			fmt.Fprintf(&b, "  %c %s\n", "- "[min(i, 1)], FormatEntry(e))
		}
	}
	if p.Version != "" {
		fmt.Fprintf(&b, "version: %q\n", p.Version)
	}
	mapping("default", p.Default.Entries())
	if len(p.Rules) == 0 {
		b.WriteString("policies: []\n")
	} else {
		b.WriteString("policies:\n")
	}
	for i := range p.Rules {
		item(p.Rules[i].Entries())
	}
	mapping("default-user", p.DefaultUser.Entries())
	if len(p.Users) > 0 {
		b.WriteString("users:\n")
	}
	for _, u := range p.Users {
		item(u.Entries())
	}
	_, err := b.WriteTo(w)
	return err
}

// FormatEntry returns an entry as a line of YAML. Patterns and names are quoted, because they can contain any character.
func FormatEntry(e model.Entry) string {
	if e.Field != "pattern" && e.Field != "name" {
		return e.Field + ": " + e.Text
	}
	var b strings.Builder
	encoder := json.NewEncoder(&b) // a JSON string is also a YAML string
	encoder.SetEscapeHTML(false)
	_ = encoder.Encode(e.Text) // a string always encodes
	return e.Field + ": " + strings.TrimSpace(b.String())
}
