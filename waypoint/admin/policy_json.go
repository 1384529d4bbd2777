package admin

import (
	"bytes"
	"encoding/json"
	"errors"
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

// UnmarshalJSON decodes a policy. Unknown fields are an error, because a client that read a policy from a newer node and wrote
// the policy back would otherwise erase these fields.
func (p *PolicyDocument) UnmarshalJSON(data []byte) error {
	var in policyJSON
	d := json.NewDecoder(bytes.NewReader(data))
	d.DisallowUnknownFields()
	err := d.Decode(&in)
	if e, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		// e.Field is relative to the policy, and encoding/json does not add the policy's own place in the document.
		return fmt.Errorf("%s cannot be a JSON %s", strings.TrimSuffix("policy."+e.Field, "."), e.Value)
	} else if err != nil {
		return err
	}
	*p = PolicyDocument{Version: in.Version}
	for i, list := range append([]settings{in.Default}, in.Policies...) {
		rule := &p.Default
		if i > 0 {
			p.Rules = append(p.Rules, model.Rule{})
			rule = &p.Rules[i-1]
		}
		for _, s := range list {
			if f := model.LookupField(s.Field); f == nil {
				return fmt.Errorf("unknown policy field %q", s.Field)
			} else if err := f.Set(rule, s.Text); err != nil {
				return fmt.Errorf("%s: %w", s.Field, err)
			}
		}
	}
	for i, list := range append([]settings{in.DefaultUser}, in.Users...) {
		var user model.UserRule
		for _, s := range list {
			if err := setUserField(&user, s); err != nil {
				return err
			}
		}
		if i == 0 {
			p.DefaultUser = user.UserCaps
		} else {
			p.Users = append(p.Users, user)
		}
	}
	return nil
}

func setUserField(user *model.UserRule, s model.Entry) error {
	if s.Field == "name" {
		user.Name = s.Text
		return nil
	}
	for _, f := range model.UserFields() {
		if f.Name == s.Field {
			return f.Set(&user.UserCaps, s.Text)
		}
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
