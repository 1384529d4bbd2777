package manifest

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/goccy/go-yaml"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// writer holds the state of Format.
type writer struct {
	text      strings.Builder
	owner     string          // the kind and name of the entry that is being written
	variables map[string]bool // the environment variables already assigned to secrets
}

// Format returns a manifest's sections as a file that Read accepts. Each secret is replaced by a reference to an optional
// environment variable.
func Format(m *admin.Manifest) string {
	w := &writer{variables: map[string]bool{}}
	for _, s := range sections {
		isVersion := s.name == versionKey && m.Policy.Version != ""
		if isVersion || slices.Contains(m.Sections, s.name) {
			s.write(w, m)
		}
	}
	return w.text.String()
}

// JSON returns the document that Format writes, as a value for encoding/json.
func JSON(m *admin.Manifest) (document any, err error) {
	err = yaml.Unmarshal([]byte(Format(m)), &document)
	return document, err
}

// section writes a top-level key and its lines. A section without lines gets the given placeholder, "[]" or "{}".
func (w *writer) section(name, empty string, lines []string) {
	if len(lines) == 0 {
		fmt.Fprintf(&w.text, "%s: %s\n", name, empty)
		return
	}
	fmt.Fprintf(&w.text, "%s:\n  %s\n", name, strings.Join(lines, "\n  "))
}

func fieldLines[T any](w *writer, fields []field[T], from *T) (lines []string) {
	for _, f := range fields {
		if value := f.write(w, from); value != "" {
			lines = append(lines, f.name+": "+value)
		}
	}
	return lines
}

var notInVariable = regexp.MustCompile(`[^A-Z0-9]+`)

// variable returns the name of an environment variable for a secret of the current entry, such as USER_BILLING_PASSWORD.
func (w *writer) variable(field string) string {
	if field == "old-password" {
		field = "password-old" // Swap the words, because USER_BOB_OLD_PASSWORD would also name the password of a user called bob-old.
	}
	base := notInVariable.ReplaceAllString(strings.ToUpper(w.owner+" "+field), "_")
	name := base
	// Add a suffix if the name is taken. The users a.b and a-b would otherwise share a variable, and thus a password.
	for n := 2; w.variables[name]; n++ {
		name = base + "_" + strconv.Itoa(n)
	}
	w.variables[name] = true
	return name
}

var (
	plainText = regexp.MustCompile(`^[A-Za-z][A-Za-z0-9._/-]*$`)
	// keyword matches the words that YAML 1.1 or 1.2 parses as a boolean or null unless they are quoted.
	keyword = regexp.MustCompile(`^(?i:true|false|null|yes|no|on|off|y|n)$`)
)

// quote returns text as a YAML string, in quotes if necessary. It returns "" for an empty text.
func quote(text string) string {
	if text == "" || (plainText.MatchString(text) && !keyword.MatchString(text)) {
		return text
	}
	return strconv.Quote(text) // YAML supports all of Go's escapes
}
