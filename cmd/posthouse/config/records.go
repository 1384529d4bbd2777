package config

import (
	"errors"
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/waypoint/model"
)

func (c *Config) addUser(r map[string]string) error {
	if r["name"] == "" || r["password"] == "" {
		return fmt.Errorf("a user needs a name and a password")
	}
	if r["name"] == "anonymous" {
		return fmt.Errorf("the name \"anonymous\" is that of clients that have not logged in; take another")
	}
	if strings.HasPrefix(r["name"], "$") {
		return fmt.Errorf("the name %q begins with $, as those do that own what the cluster makes for itself; take another", r["name"])
	}
	for _, u := range c.Users {
		if u.Name == r["name"] {
			return fmt.Errorf("the name %q stands twice; give each user one entry", u.Name)
		}
	}
	c.Users = append(c.Users, User{Name: r["name"], Password: r["password"]})
	return nil
}

func (c *Config) addCertificate(r map[string]string) error {
	if r["cert"] == "" || r["key"] == "" {
		return fmt.Errorf("a certificate and its key belong together; write e.g. cert=b.crt,key=b.key")
	}
	c.AMQP.TLS.More = append(c.AMQP.TLS.More, Certificate{Cert: r["cert"], Key: r["key"]})
	return nil
}

func (c *Config) addNode(r map[string]string) error {
	var n Node
	for field, set := range map[string]func(string) error{"name": name(&n.Name), "raft": hostPort(&n.Raft), "router": hostPort(&n.Router)} {
		value, ok := r[field]
		if !ok {
			return fmt.Errorf("%s is missing; write e.g. name=a,raft=10.0.0.1:7100,router=10.0.0.1:7101", field)
		}
		if err := set(value); err != nil {
			return fmt.Errorf("%s: %w", field, err)
		}
	}
	for _, other := range c.Cluster.Nodes {
		if other.Name == n.Name {
			return fmt.Errorf("the name %q stands twice; names are unique in a cluster", n.Name)
		}
	}
	taken := map[string]string{}
	for _, other := range c.Cluster.Nodes {
		taken[other.Raft], taken[other.Router] = other.Name, other.Name
	}
	for _, address := range []string{n.Raft, n.Router} {
		if other, is := taken[address]; is {
			return fmt.Errorf("%s stands twice (for %s and %s); each needs a port of its own", address, other, n.Name)
		}
		taken[address] = n.Name
	}
	c.Cluster.Nodes = append(c.Cluster.Nodes, n)
	return nil
}

func (c *Config) addListener(r map[string]string) error {
	l := Listener{Role: RoleInterRouter}
	if err := hostPort(&l.Address)(r["address"]); err != nil {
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
	if err := setCost(&l.Cost, r, l.Role, "only ways between nodes cost something: this listener has role "+string(l.Role)); err != nil {
		return err
	}
	c.Listeners = append(c.Listeners, l)
	return nil
}

func (c *Config) addConnector(r map[string]string) error {
	k := Connector{Role: RoleInterRouter, Cost: 1}
	if err := reachable(&k.Address)(r["address"]); err != nil {
		return &fieldError{"address", err}
	}
	if role, ok := r["role"]; ok {
		if k.Role = Role(role); k.Role != RoleInterRouter && k.Role != RoleEdge {
			return &fieldError{"role", fmt.Errorf("%q is not one of inter-router, edge", role)}
		}
	}
	if err := setCost(&k.Cost, r, k.Role, "an edge takes the first connector that answers; put the best one first"); err != nil {
		return err
	}
	for _, other := range c.Connectors {
		if other.Address == k.Address {
			return fmt.Errorf("the address %s stands twice; one connector is enough", k.Address)
		}
	}
	c.Connectors = append(c.Connectors, k)
	return nil
}

// setCost takes the cost of a way between nodes, if one is given. Of other roles it is refused.
func setCost(to *int, r map[string]string, role Role, refusal string) error {
	text, ok := r["cost"]
	if !ok {
		return nil
	}
	if role != RoleInterRouter {
		return &fieldError{"cost", errors.New(refusal)}
	}
	if err := positive(to)(text); err != nil {
		return &fieldError{"cost", err}
	}
	if *to > 1_000_000 {
		return &fieldError{"cost", fmt.Errorf("%d is above 1000000", *to)}
	}
	return nil
}

// policyFields are what a rule can say.
var policyFields = fieldNames(func(model.Field) bool { return true })

func fieldNames(wanted func(model.Field) bool) (names []string) {
	for _, f := range model.Fields() {
		if wanted(f) {
			names = append(names, f.Name)
		}
	}
	return names
}

// addRule adds a rule of addresses to a list.
func addRule(to *[]model.Rule) func(map[string]string) error {
	patterns := map[string]bool{}
	return func(r map[string]string) error {
		var rule model.Rule
		if _, ok := r["pattern"]; !ok {
			return fmt.Errorf("pattern is missing; write e.g. pattern=orders/#")
		}
		for _, f := range model.Fields() {
			if text, ok := r[f.Name]; ok {
				if err := f.Set(&rule, text); err != nil {
					return &fieldError{f.Name, err}
				}
			}
		}
		if len(*to) == 0 {
			clear(patterns) // the list has begun anew
		}
		if patterns[rule.Pattern] {
			return fmt.Errorf("the pattern %q stands twice; put all its fields in one entry", rule.Pattern)
		}
		patterns[rule.Pattern] = true
		*to = append(*to, rule)
		return nil
	}
}

// fieldError says which field of a record is wrong.
type fieldError struct {
	field string
	err   error
}

func (e *fieldError) Error() string { return e.field + ": " + e.err.Error() }
func (e *fieldError) Unwrap() error { return e.err }
