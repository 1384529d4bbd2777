package admin

import (
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/router/common/model"
)

// PolicyDocument is the cluster's policy together with a version. The JSON form has the same keys as a manifest.
type PolicyDocument struct {
	// Version identifies the policy in force. In a request, Version is the version to replace, and "" replaces any version.
	Version string
	model.Policy
}

// policyJSON is the JSON form of PolicyDocument.
type policyJSON struct {
	Version     string     `json:"version,omitempty"`
	Default     settings   `json:"default"`
	Policies    []settings `json:"policies"`
	DefaultUser settings   `json:"default-user,omitempty"`
	Users       []settings `json:"users,omitempty"`
}

// MarshalJSON encodes the policy. Unset fields are omitted.
func (p PolicyDocument) MarshalJSON() ([]byte, error) {
	out := policyJSON{Version: p.Version, Default: p.Default.Entries(), DefaultUser: p.DefaultUser.Entries(), Policies: []settings{}}
	for i := range p.Rules {
		out.Policies = append(out.Policies, p.Rules[i].Entries())
	}
	for i := range p.Users {
		out.Users = append(out.Users, p.Users[i].Entries())
	}
	return json.Marshal(out)
}

// UnmarshalJSONFrom decodes a policy. Unknown fields are an error, because a client that read a policy from a newer node and wrote
// the policy back would otherwise erase these fields.
func (p *PolicyDocument) UnmarshalJSONFrom(d *jsontext.Decoder) (err error) {
	var in policyJSON
	if err := jsonv2.UnmarshalDecode(d, &in, jsonv2.RejectUnknownMembers(true)); err != nil {
		return err
	}
	*p = PolicyDocument{Version: in.Version}
	if p.Default, err = in.Default.rule(); err != nil {
		return fmt.Errorf("default: %w", err)
	}
	for i, list := range in.Policies {
		rule, err := list.rule()
		if err != nil {
			return fmt.Errorf("policies[%d]: %w", i, err)
		}
		p.Rules = append(p.Rules, rule)
	}
	defaultUser, err := in.DefaultUser.userRule()
	if err != nil {
		return fmt.Errorf("default-user: %w", err)
	}
	p.DefaultUser = defaultUser.UserCaps
	for i, list := range in.Users {
		user, err := list.userRule()
		if err != nil {
			return fmt.Errorf("users[%d]: %w", i, err)
		}
		p.Users = append(p.Users, user)
	}
	return nil
}

// rule parses the settings as a rule for addresses.
func (s settings) rule() (rule model.Rule, err error) {
	for _, entry := range s {
		f := model.LookupField(entry.Field)
		if f == nil {
			return rule, fmt.Errorf("unknown policy field %q", entry.Field)
		}
		if err := f.Set(&rule, entry.Text); err != nil {
			return rule, fmt.Errorf("%s: %w", entry.Field, err)
		}
	}
	return rule, nil
}

// userRule parses the settings as the name and the caps of a user.
func (s settings) userRule() (user model.UserRule, err error) {
	for _, entry := range s {
		if err := setUserField(&user, entry); err != nil {
			return user, err
		}
	}
	return user, nil
}

func setUserField(user *model.UserRule, s model.Entry) error {
	if s.Field == "name" {
		user.Name = s.Text
		return nil
	}
	for _, f := range model.UserFields() {
		if f.Name != s.Field {
			continue
		}
		if err := f.Set(&user.UserCaps, s.Text); err != nil {
			return fmt.Errorf("%s: %w", s.Field, err)
		}
		return nil
	}
	return fmt.Errorf("unknown user field %q", s.Field)
}

// settings is a JSON object that is written with its keys in order, so that a rule starts with its pattern.
type settings []model.Entry

// MarshalJSON writes booleans and plain numbers unquoted. A pattern, name or address is always quoted, even if it looks like a
// number.
func (s settings) MarshalJSON() ([]byte, error) {
	var members []string
	for _, x := range s {
		value := []byte(x.Text)
		isName := x.Field == "pattern" || x.Field == "name" || strings.HasSuffix(x.Field, "-address")
		if isName || (x.Text != "true" && x.Text != "false" && strings.Trim(x.Text, "0123456789") != "") {
			value, _ = json.Marshal(x.Text) // a string always marshals
		}
		members = append(members, fmt.Sprintf("%q:%s", x.Field, value))
	}
	return []byte("{" + strings.Join(members, ",") + "}"), nil
}

// UnmarshalJSON reads every value as text.
func (s *settings) UnmarshalJSON(data []byte) error {
	var members map[string]json.RawMessage
	if json.Unmarshal(data, &members) != nil {
		return fmt.Errorf("a rule of the policy must be a JSON object, not %.40s", data)
	}
	for name, raw := range members {
		var value string
		if json.Unmarshal(raw, &value) != nil {
			value = string(raw)
		}
		if value != "" {
			*s = append(*s, model.Entry{Field: name, Text: value})
		}
	}
	return nil
}
