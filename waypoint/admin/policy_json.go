package admin

import (
	"bytes"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/waypoint/model"
)

// PolicyDocument is the cluster's policy with its version. Its JSON form has the same keys as a policy file.
type PolicyDocument struct {
	// Version identifies the policy in force. In a request it is the version to replace; empty means any.
	Version string
	model.Policy
}

// policyJSON is the JSON form of Policy.
type policyJSON struct {
	Version     string     `json:"version,omitempty"`
	Default     settings   `json:"default"`
	Policies    []settings `json:"policies"`
	DefaultUser settings   `json:"default-user,omitempty"`
	Users       []settings `json:"users,omitempty"`
}

// MarshalJSON encodes the policy. Unset fields are omitted.
func (p PolicyDocument) MarshalJSON() ([]byte, error) {
	out := policyJSON{Version: p.Version, Default: ruleSettings(&p.Default), Policies: []settings{}}
	for i := range p.Rules {
		out.Policies = append(out.Policies, ruleSettings(&p.Rules[i]))
	}
	out.DefaultUser = userSettings(&model.UserRule{UserCaps: p.DefaultUser})
	for i := range p.Users {
		out.Users = append(out.Users, userSettings(&p.Users[i]))
	}
	return json.Marshal(out)
}

// UnmarshalJSON decodes a policy. It rejects unknown fields, because a client that read a policy from a newer node and
// wrote it back would otherwise erase them.
func (p *PolicyDocument) UnmarshalJSON(data []byte) error {
	var in policyJSON
	d := json.NewDecoder(bytes.NewReader(data))
	d.DisallowUnknownFields()
	if err := d.Decode(&in); err != nil {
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
			if f := model.LookupField(s.name); f == nil {
				return fmt.Errorf("unknown policy field %q", s.name)
			} else if err := f.Set(rule, s.value); err != nil {
				return fmt.Errorf("%s: %w", s.name, err)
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

func setUserField(user *model.UserRule, s setting) error {
	if s.name == "name" {
		user.Name = s.value
		return nil
	}
	for _, f := range model.UserFields() {
		if f.Name == s.name {
			return f.Set(&user.UserCaps, s.value)
		}
	}
	return fmt.Errorf("unknown user field %q", s.name)
}

// settings is a JSON object that keeps its keys in order, so that a rule starts with its pattern.
type settings []setting

type setting struct{ name, value string }

func (s settings) with(name, value string) settings {
	if value == "" {
		return s
	}
	return append(s, setting{name, value})
}

func ruleSettings(r *model.Rule) (s settings) {
	for _, f := range model.Fields() {
		s = s.with(f.Name, f.Get(r))
	}
	return s
}

func userSettings(u *model.UserRule) settings {
	s := settings(nil).with("name", u.Name)
	for _, f := range model.UserFields() {
		s = s.with(f.Name, f.Get(&u.UserCaps))
	}
	return s
}

// MarshalJSON writes booleans and plain numbers unquoted, except in the fields that hold names.
func (s settings) MarshalJSON() ([]byte, error) {
	var members []string
	for _, x := range s {
		value := []byte(x.value)
		isName := x.name == "pattern" || x.name == "name" || strings.HasSuffix(x.name, "-address")
		if isName || x.value != "true" && x.value != "false" && strings.Trim(x.value, "0123456789") != "" {
			value, _ = json.Marshal(x.value) // a string always marshals
		}
		members = append(members, fmt.Sprintf("%q:%s", x.name, value))
	}
	return []byte("{" + strings.Join(members, ",") + "}"), nil
}

// UnmarshalJSON reads every value as text.
func (s *settings) UnmarshalJSON(data []byte) error {
	var members map[string]json.RawMessage
	err := json.Unmarshal(data, &members)
	for name, raw := range members {
		var value string
		if json.Unmarshal(raw, &value) != nil {
			value = string(raw)
		}
		*s = s.with(name, value)
	}
	return err
}
