package manifest

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/goccy/go-yaml/ast"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// File is a manifest file that has been read.
type File struct {
	// Manifest is the file's content, including the values of the secrets. If File.Valid returns false, Manifest lacks the
	// invalid fields and must not be applied, but can still be sent to the cluster in a dry run, to find further problems.
	Manifest admin.Manifest

	name     string
	sections map[string]*entry
	// entries has the items of each list section, at the same indexes as in the corresponding slice of Manifest.
	entries  map[string][]*entry
	problems []Problem
}

// Problem is an error at a position in a file.
type Problem struct {
	config.Position
	Message string `json:"message"`
}

// String returns FILE:LINE:COLUMN: MESSAGE.
func (p Problem) String() string { return p.Position.String() + ": " + p.Message }

// entry is a section, or an item of a section's list.
type entry struct {
	label    string // the prefix of the entry's problem messages
	name     string // the value of the field that identifies the entry
	position config.Position
	fields   map[string]config.Position // the position of each field's value
	unset    map[string]string          // unset maps the field of each missing optional secret to a note such as "$NAME is not set".
	invalid  bool
}

// reader holds the state of Read.
type reader struct {
	file *File
	dir  string
}

// Read parses a manifest file, and reads the secrets from the environment and from files. Relative paths are resolved against
// dir. name is the file name that appears in positions. Read returns an error only if data is not a single YAML mapping that
// config.CheckYAML accepts. All other problems make File.Valid false, and File.Explain lists them.
func Read(name string, data []byte, dir string) (*File, error) {
	return readSections(name, data, dir, sections, config.MaxFileMarks)
}

// ReadPolicy parses a manifest file that may contain only the policy, and returns all problems as one error. It reads no secrets,
// so a node may safely call ReadPolicy with text from a client.
func ReadPolicy(name string, data []byte) (admin.PolicyDocument, error) {
	file, err := readSections(name, data, "", slices.Concat(policySections, []section{capsSection}), config.MaxFormMarks)
	if err != nil {
		return admin.PolicyDocument{}, err
	}
	var problems []error
	for _, problem := range file.Explain(nil) {
		problems = append(problems, errors.New(problem.String()))
	}
	return file.Manifest.Policy, errors.Join(problems...)
}

// readSections is like Read, but accepts only the allowed sections.
func readSections(name string, data []byte, dir string, allowed []section, maxMarks int) (*File, error) {
	body, err := config.ParseYAML(name, data, maxMarks)
	if err != nil {
		return nil, err
	}
	pairs, _ := config.Pairs(body)
	if len(pairs) == 0 {
		return nil, fmt.Errorf("%s:1:1: the file has no sections; `posthouse export` prints a file to start from", name)
	}
	r := &reader{file: &File{name: name, sections: map[string]*entry{}, entries: map[string][]*entry{}}, dir: dir}
	var names []string
	for _, s := range allowed {
		names = append(names, s.name)
	}
	for _, pair := range pairs {
		key := pair.Key.GetToken().Value
		e := r.newEntry(key, pair.Key, "")
		i := slices.Index(names, key)
		if i < 0 {
			r.fail(e, e.position, errUnknown("section", key, names))
			continue
		}
		allowed[i].read(r, e, pair.Value)
		r.file.sections[key] = e
		if key != versionKey {
			r.file.Manifest.Sections = append(r.file.Manifest.Sections, key)
		}
	}
	return r.file, nil
}

func (r *reader) positionOf(n ast.Node) config.Position { return config.PositionOf(r.file.name, n) }

// newEntry returns the entry for a YAML node. The entry's name, if any, is taken from nameField and appended to the label.
func (r *reader) newEntry(label string, n ast.Node, nameField string) *entry {
	e := &entry{label: label, position: r.positionOf(n), fields: map[string]config.Position{}, unset: map[string]string{}}
	pairs, _ := config.Pairs(n)
	for _, pair := range pairs {
		if text, _ := config.Scalar(pair.Value); text != "" && pair.Key.GetToken().Value == nameField {
			e.name = text
			e.label = fmt.Sprintf("%s %.200q", label, text)
		}
	}
	return e
}

func (r *reader) fail(e *entry, position config.Position, err error) {
	e.invalid = true
	r.file.problems = append(r.file.problems, Problem{position, e.label + ": " + err.Error()})
}

// readFields reads the YAML mapping n into *to, and records every problem as a problem of the entry e.
func readFields[T any](r *reader, e *entry, n ast.Node, fields []field[T], to *T) {
	var names []string
	for _, f := range fields {
		names = append(names, f.name)
	}
	pairs, ok := config.Pairs(n)
	if !ok {
		r.fail(e, r.positionOf(n), fmt.Errorf("takes fields; write them as in {%s: ...}", names[0]))
		return
	}
	for _, pair := range pairs {
		key := pair.Key.GetToken().Value
		i := slices.Index(names, key)
		if i < 0 {
			r.fail(e, r.positionOf(pair.Key), errUnknown("field", key, names))
			continue
		}
		e.fields[key] = r.positionOf(pair.Value)
		if err := fields[i].read(r, e, pair.Value, to); err != nil {
			r.fail(e, e.fields[key], fmt.Errorf("%s: %w", key, err))
		}
	}
	for _, f := range fields {
		if _, isPresent := e.fields[f.name]; f.required && !isPresent {
			r.fail(e, e.position, fmt.Errorf("%s is missing; add it", f.name))
		}
	}
}

func errUnknown(what, name string, known []string) error {
	if nearest := config.Nearest(name, known); nearest != "" {
		return fmt.Errorf("unknown %s %.200q; did you mean %s?", what, name, nearest)
	}
	return fmt.Errorf("unknown %s %.200q; use one of %s", what, name, strings.Join(known, ", "))
}

// scalarText returns the text of a YAML node, which must be a single non-empty value.
func scalarText(n ast.Node) (string, error) {
	text, ok := config.Scalar(n)
	switch {
	case !ok:
		return "", fmt.Errorf("takes one value, not a %s", strings.ToLower(n.Type().String()))
	case text == "":
		return "", errors.New("has no value; give one, in quotes if it begins with #, or remove the field")
	}
	return text, nil
}

// Valid reports whether Read has found no problem.
func (f *File) Valid() bool { return len(f.problems) == 0 }

// Explain merges the problems that Read has found with the problems that the cluster has found in f.Manifest. The result is
// sorted by position.
func (f *File) Explain(found []admin.Problem) []Problem {
	problems := slices.Clone(f.problems)
	for _, problem := range found {
		e := f.entryOf(problem)
		if e.invalid {
			continue // The cluster saw this entry without its invalid fields, so the cluster's finding is unreliable.
		}
		// Avoid naming the entry twice: e.label is prepended below, and the cluster's message may already begin with the name.
		message := strings.TrimPrefix(problem.Message, fmt.Sprintf("policy of %q: ", e.name))
		message = strings.TrimPrefix(message, e.label+": ")
		position := e.position
		if name := e.fieldOf(message); name != "" {
			position = e.fields[name]
			if source := e.unset[name]; source != "" {
				message += " (" + source + ")"
			}
		}
		problems = append(problems, Problem{position, e.label + ": " + message})
	}
	slices.SortStableFunc(problems, func(a, b Problem) int {
		return cmp.Or(cmp.Compare(a.Position.Line, b.Position.Line), cmp.Compare(a.Position.Column, b.Position.Column))
	})
	return problems
}

// entryOf returns the entry that a problem from the cluster refers to.
func (f *File) entryOf(problem admin.Problem) *entry {
	entries := f.entries[problem.Section]
	if problem.Index >= 0 && problem.Index < len(entries) {
		return entries[problem.Index]
	}
	// The cluster checks the policy and the broker rules as a whole, so problem.Index does not identify the rule at fault. Find
	// the rule by its name, with which the message begins.
	for _, e := range entries {
		if strings.HasPrefix(problem.Message, "policy of "+strconv.Quote(e.name)) || strings.HasPrefix(problem.Message, e.label) {
			return e
		}
	}
	if e := f.sections[admin.SectionDefault]; e != nil && strings.HasPrefix(problem.Message, "default policy") {
		return e
	}
	return cmp.Or(f.sections[problem.Section], &entry{label: problem.Section, position: config.Position{File: f.name, Line: 1, Column: 1}})
}

// fieldOf returns the field whose name begins a message from the cluster, or "". The cluster may spell the name in camel case, or
// put "invalid" before the name.
func (e *entry) fieldOf(message string) string {
	word, _, _ := strings.Cut(strings.TrimPrefix(message, "invalid "), " ")
	word = strings.TrimSuffix(word, ":")
	for name := range e.fields {
		if name == word || strings.EqualFold(strings.ReplaceAll(name, "-", ""), word) {
			return name
		}
	}
	return ""
}
