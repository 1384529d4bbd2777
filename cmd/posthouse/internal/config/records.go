package config

import (
	"errors"
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/router/common/model"
)

// This file parses the settings that are lists, such as listeners and policies. A record is one element of such a list, as a map
// from field name to text: "cert=b.crt,key=b.key" is a record with two fields. table.list registers the add functions.

func (c *Config) addCertificate(r map[string]string) error {
	if r["cert"] == "" || r["key"] == "" {
		return fmt.Errorf("a certificate needs its key, for example cert=b.crt,key=b.key")
	}
	c.AMQP.TLS.SNI = append(c.AMQP.TLS.SNI, certs.Pair{Cert: r["cert"], Key: r["key"]})
	return nil
}

func (c *Config) addNode(r map[string]string) error {
	var n Node
	for field, v := range map[string]value{"name": name(&n.Name), "raft": hostPort(&n.Raft), "router": hostPort(&n.Router)} {
		text, ok := r[field]
		if !ok {
			return fmt.Errorf("%s is missing; for example name=a,raft=10.0.0.1:7100,router=10.0.0.1:7101", field)
		}
		if err := v.set(text); err != nil {
			return fmt.Errorf("%s: %w", field, err)
		}
	}
	taken := map[string]string{}
	for _, other := range c.Cluster.Nodes {
		if other.Name == n.Name {
			return fmt.Errorf("duplicate name %q", n.Name)
		}
		taken[other.Raft], taken[other.Router] = other.Name, other.Name
	}

	for _, address := range []string{n.Raft, n.Router} {
		if other, is := taken[address]; is {
			return fmt.Errorf("duplicate address %s (nodes %s and %s)", address, other, n.Name)
		}
		taken[address] = n.Name
	}
	c.Cluster.Nodes = append(c.Cluster.Nodes, n)
	return nil
}

func (c *Config) addListener(r map[string]string) error {
	l := Listener{Role: RoleInterRouter}
	if err := hostPort(&l.Address).set(r["address"]); err != nil {
		return &fieldError{"address", err}
	}
	if role, ok := r["role"]; ok {
		if l.Role = Role(role); l.Role != RoleNormal && l.Role != RoleInterRouter && l.Role != RoleEdge {
			return &fieldError{"role", fmt.Errorf("%q is not one of normal, inter-router, edge", role)}
		}
	}
	if l.Role == RoleInterRouter {
		l.Cost = 1
	}
	if err := setCost(&l.Cost, r, l.Role, "only inter-router listeners have a cost; this one has role "+string(l.Role)); err != nil {
		return err
	}
	c.Listeners = append(c.Listeners, l)
	return nil
}

func (c *Config) addConnector(r map[string]string) error {
	k := Connector{Role: RoleInterRouter, Cost: 1}
	if err := reachable(&k.Address).set(r["address"]); err != nil {
		return &fieldError{"address", err}
	}
	if role, ok := r["role"]; ok {
		if k.Role = Role(role); k.Role != RoleInterRouter && k.Role != RoleEdge {
			return &fieldError{"role", fmt.Errorf("%q is not one of inter-router, edge", role)}
		}
	}
	if err := setCost(&k.Cost, r, k.Role, "an edge uses the first connector that responds; list them in order of preference"); err != nil {
		return err
	}
	if slices.ContainsFunc(c.Connectors, func(other Connector) bool { return other.Address == k.Address }) {
		return fmt.Errorf("duplicate address %s", k.Address)
	}
	c.Connectors = append(c.Connectors, k)
	return nil
}

// setCost parses the optional cost of a listener or connector into *to. Only RoleInterRouter may have a cost; roleError is the
// error text for other roles.
func setCost(to *int, r map[string]string, role Role, roleError string) error {
	text, ok := r["cost"]
	if !ok {
		return nil
	}
	if role != RoleInterRouter {
		return &fieldError{"cost", errors.New(roleError)}
	}
	if err := positive(to).set(text); err != nil {
		return &fieldError{"cost", err}
	}
	if *to > 1_000_000 {
		return &fieldError{"cost", fmt.Errorf("%d is above 1000000", *to)}
	}
	return nil
}

// addRule returns a function that parses a record as a policy rule and appends the rule to *to. A record without a pattern is the
// default rule.
func addRule(to *[]model.Rule) func(map[string]string) error {
	patterns := map[string]bool{}
	return func(r map[string]string) error {
		var rule model.Rule
		_, hasPattern := r["pattern"]
		for _, f := range model.Fields() {
			text, ok := r[f.Name]
			if !ok {
				continue
			}
			if f.RuleOnly && !hasPattern {
				return fmt.Errorf("pattern is missing, and the default cannot set %s; add one, for example pattern=orders/#", f.Name)
			}
			if err := f.Set(&rule, text); err != nil {
				return &fieldError{f.Name, err}
			}
		}
		if len(*to) == 0 {
			clear(patterns) // A flag or variable may have reset the list, so forget the patterns of the replaced rules.
		}
		if !hasPattern && patterns[""] {
			return errors.New("pattern is missing; only one entry, the default, may have none")
		}
		if patterns[rule.Pattern] {
			return fmt.Errorf("duplicate pattern %q; put all its fields in one entry", rule.Pattern)
		}
		patterns[rule.Pattern] = true
		*to = append(*to, rule)
		return nil
	}
}

// fieldError is an error in one field of a record.
type fieldError struct {
	field string
	err   error
}

func (e *fieldError) Error() string { return e.field + ": " + e.err.Error() }
func (e *fieldError) Unwrap() error { return e.err }
