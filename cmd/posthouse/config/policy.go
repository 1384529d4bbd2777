package config

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"

	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/model"
)

// Policy is the policy of addresses as a file has it, in YAML, and the API, in JSON: what a node's own file says in limits and policies, for
// the whole cluster.
type Policy struct {
	// Version is that of the policy in whose place it is to be put; "": of whichever is in force.
	Version string
	model.Policy
}

// ReadPolicy reads a policy strictly: what it does not know is an error, which says where it is. file is what errors call it.
func ReadPolicy(file string, data []byte) (*Policy, error) {
	p := &Policy{}
	t := &table{byKey: map[string]*setting{}, help: "`posthouse policy apply --help` shows what a policy can say"}
	t.value("version", "", "", text("", &p.Version))
	for _, f := range model.Fields() {
		t.value("default."+f.Name, "", "", value{set: func(text string) error {
			if f.RuleOnly {
				return fmt.Errorf("only a rule can say that; one for the pattern \"#\" counts where no other does")
			}
			return f.Set(&p.Default, text)
		}})
	}
	t.list("addresses", ruleFields(), "", func() { p.Rules = nil }, addRule(&p.Rules))
	t.users(&p.UserPolicy)
	if err := t.readYAML(file, data); err != nil {
		return nil, err
	}
	if t.empty() {
		return nil, fmt.Errorf("%s: it says nothing; a policy without rules is `addresses: []`", file)
	}
	if invalid := validateRules("addresses", p.Rules); invalid != nil {
		return nil, t.locate(invalid)
	}
	return p, nil
}

// empty tells whether nothing has been set.
func (t *table) empty() bool {
	for _, s := range t.settings {
		if s.source != "" {
			return false
		}
	}
	return true
}

// WriteYAML writes the policy so that ReadPolicy reads it.
func (p *Policy) WriteYAML(w io.Writer) error {
	var b bytes.Buffer
	if p.Version != "" {
		fmt.Fprintf(&b, "version: %q\n", p.Version)
	}
	if said := Said(&p.Default); len(said) > 0 {
		b.WriteString("default:\n")
		for _, s := range said {
			fmt.Fprintf(&b, "  %s\n", s)
		}
	}
	if len(p.Rules) == 0 {
		b.WriteString("addresses: []\n")
	} else {
		b.WriteString("addresses:\n")
	}
	for i := range p.Rules {
		for n, s := range Said(&p.Rules[i]) {
			fmt.Fprintf(&b, "  %c %s\n", "- "[min(n, 1)], s)
		}
	}
	writeUsersYAML(&b, &p.UserPolicy)
	_, err := b.WriteTo(w)
	return err
}

// Statement is a field with what a rule says in it.
type Statement struct{ Field, Text string }

// Said lists what a rule says, its pattern first.
func Said(rule *model.Rule) (list []Statement) {
	for _, f := range model.Fields() {
		if text := f.Get(rule); text != "" {
			list = append(list, Statement{f.Name, text})
		}
	}
	return list
}

// String is the statement as a line of YAML.
func (s Statement) String() string {
	if s.isName() {
		return fmt.Sprintf("%s: %s", s.Field, quoted(s.Text))
	}
	return s.Field + ": " + s.Text
}

// isName tells whether it says which rule it is, in words that may look like anything.
func (s Statement) isName() bool { return s.Field == "pattern" || s.Field == "name" }

func quoted(s string) []byte {
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false)
	e.Encode(s) // YAML has JSON's strings
	return bytes.TrimSpace(b.Bytes())
}

// MarshalJSON encodes the policy in the form of the admin API.
func (p *Policy) MarshalJSON() ([]byte, error) { return admin.PolicyDocument(*p).MarshalJSON() }

// UnmarshalJSON reads what MarshalJSON writes, and whatever else ReadPolicy does.
func (p *Policy) UnmarshalJSON(b []byte) error {
	read, err := ReadPolicy("policy", b)
	if err != nil {
		return err
	}
	*p = *read
	return nil
}
