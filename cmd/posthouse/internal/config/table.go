package config

import (
	"fmt"
	"regexp"
	"slices"
	"sort"
	"strings"
)

// Setting documents one configuration key.
type Setting struct {
	Key     string
	Group   string   // heading in the help
	Type    string   // placeholder for the value, such as SIZE
	Default string   // as an operator would write the value
	Usage   string   // one short line
	Detail  string   // further sentences, for the reference
	Fields  []string // if the setting is a list of records, the names of a record's fields
}

// Env returns the name of the setting's environment variable.
func (s *Setting) Env() string {
	return "POSTHOUSE_" + strings.ToUpper(strings.NewReplacer(".", "_", "-", "_").Replace(s.Key))
}

// Settings lists a node's settings, by group.
func Settings() (list []Setting) {
	for _, s := range newTable(&Config{}).settings {
		list = append(list, s.Setting)
	}
	return list
}

// setting binds a key to a field of Config. A setting is either a single value or a list of records.
type setting struct {
	Setting
	source string // where the value came from, for errors; empty for the default

	set func(text string) error // for a single value

	// The remaining fields are for a list.
	reset       func()
	add         func(record map[string]string) error
	itemSources []string // the position of each record, if the list came from a file
}

func (s *setting) detail(sentences ...string) { s.Detail = strings.Join(sentences, " ") }

// table is the schema of a configuration file.
type table struct {
	settings []*setting
	byKey    map[string]*setting
	group    string // the Group of the settings that are declared next
}

// value declares a setting with a single value.
func (t *table) value(key, def, usage string, v value) *setting {
	return t.put(&setting{Key: key, Type: v.typeName, Default: def, Usage: usage, set: v.set})
}

// list declares a setting that is a list of records. A source (the file, a variable or a flag) replaces the whole list: it calls
// reset, and then calls add for each record.
func (t *table) list(key string, fields []string, usage string, reset func(), add func(map[string]string) error) *setting {
	s := &setting{Key: key, Fields: fields, Usage: usage, reset: reset, add: add}
	s.Type = strings.Join(fields[:min(3, len(fields))], "=,") + "="
	if len(fields) > 3 {
		s.Type = fields[0] + "=,FIELD=,..."
	}
	return t.put(s)
}

func (t *table) put(s *setting) *setting {
	if t.byKey[s.Key] != nil {
		panic("config: setting " + s.Key + " is declared twice")
	}
	s.Group = t.group
	t.byKey[s.Key] = s
	t.settings = append(t.settings, s)
	return s
}

func (s *setting) isList() bool { return s.add != nil }

func (t *table) setDefaults() error {
	for _, s := range t.settings {
		if s.isList() {
			continue
		}
		if err := s.set(s.Default); err != nil {
			return fmt.Errorf("default of %s: %w", s.Key, err)
		}
	}
	return nil
}

// locate prefixes a validation error with the place to fix: a file position, a variable or a flag. That place is the source of
// the first setting in c.keys that the operator has set. Such a setting normally exists, because the defaults are valid.
func (t *table) locate(c *validationError) error {
	if items := t.byKey[c.keys[0]].itemSources; c.item < len(items) {
		return fmt.Errorf("%s: %s: %s", items[c.item], c.keys[0], c.text)
	}
	for _, key := range c.keys {
		if from := t.byKey[key].source; from != "" {
			return fmt.Errorf("%s: %s: %s", from, c.keys[0], c.text)
		}
	}
	return fmt.Errorf("%s: %s", c.keys[0], c.text)
}

// unknownKey returns the error for a key that names no setting. The error suggests the most similar key.
func (t *table) unknownKey(key string) error {
	return fmt.Errorf("%s: unknown setting; %s", key, t.suggest(key, len(key)/2+1, func(s *Setting) string { return s.Key }))
}

// suggest returns a hint that proposes the setting whose name is closest to unknown. If no name is within maxDistance edits, the
// hint refers to the help.
func (t *table) suggest(unknown string, maxDistance int, name func(*Setting) string) string {
	remedy := "see `posthouse serve --help`"
	for _, s := range t.settings {
		if d := editDistance(unknown, name(&s.Setting)); d <= maxDistance {
			remedy, maxDistance = "did you mean "+name(&s.Setting)+"?", d-1
		}
	}
	return remedy
}

// Nearest returns the element of names that is most similar to the misspelled name unknown, or "" if none is similar.
func Nearest(unknown string, names []string) (nearest string) {
	maxDistance := len(unknown)/3 + 1
	for _, name := range names {
		if d := editDistance(unknown, name); d <= maxDistance {
			nearest = name
			maxDistance = d - 1
		}
	}
	return nearest
}

// isSection reports whether other keys are nested under key.
func (t *table) isSection(key string) bool {
	return slices.ContainsFunc(t.settings, func(s *setting) bool { return strings.HasPrefix(s.Key, key+".") })
}

// editDistance returns the Levenshtein distance between a and b.
func editDistance(a, b string) int {
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}
	for i := 1; i <= len(a); i++ {
		diagonal := row[0]
		row[0] = i
		for j := 1; j <= len(b); j++ {
			change := diagonal
			if a[i-1] != b[j-1] {
				change++
			}
			diagonal = row[j]
			row[j] = min(change, row[j]+1, row[j-1]+1)
		}
	}
	return row[len(b)]
}

// clientVariables are the POSTHOUSE_ variables that are not settings; most belong to the client commands.
var clientVariables = []string{"POSTHOUSE_CONFIG", "POSTHOUSE_URL", "POSTHOUSE_API", "POSTHOUSE_TLS_CA", "POSTHOUSE_TLS_CERT",
	"POSTHOUSE_TLS_KEY", "POSTHOUSE_CONTEXT", "POSTHOUSE_CONTEXTS", "POSTHOUSE_USER", "POSTHOUSE_PASSWORD", "POSTHOUSE_TOKEN",
	"POSTHOUSE_ALLOW_PLAINTEXT"}

// serviceVariable matches the NAME=VALUE pairs that Kubernetes adds to a pod's environment for each Service in the namespace.
// Each NAME starts with the Service's name, so a Service called posthouse or posthouse-admin produces variables with the prefix
// of the settings. The value is part of the match: POSTHOUSE_ADMIN_PORT=tcp://10.96.0.7:8672 comes from Kubernetes, but
// POSTHOUSE_ADMIN_PORT=8672 is an operator's mistake and must be reported.
var serviceVariable = regexp.MustCompile(`^\w+_(` + strings.Join([]string{
	`SERVICE_HOST=[0-9a-fA-F.:]+`,
	`SERVICE_PORT(_\w+)?=\d+`,
	`PORT(_\d+_(TCP|UDP|SCTP))?=(tcp|udp|sctp)://.+`,
	`PORT_\d+_(TCP|UDP|SCTP)_(PROTO|PORT|ADDR)=.+`,
}, "|") + `)$`)

func (t *table) readEnvironment(environ []string) error {
	byEnv := map[string]*setting{}
	for _, s := range t.settings {
		byEnv[s.Env()] = s
	}
	sort.Strings(environ)
	for _, e := range environ {
		key, value, _ := strings.Cut(e, "=")
		if !strings.HasPrefix(key, "POSTHOUSE_") || slices.Contains(clientVariables, key) || strings.HasPrefix(key, "POSTHOUSE_TEST_") {
			continue
		}
		if key == AdminPasswordEnv {
			continue // not a setting; Auth.readPassword reads this variable
		}
		s := byEnv[key]
		if s == nil {
			if serviceVariable.MatchString(e) {
				continue
			}
			return fmt.Errorf("environment variable %s: unknown setting; %s", key, t.suggest(key, 3, (*Setting).Env))
		}
		if err := s.apply(strings.Split(value, ";")); err != nil {
			return fmt.Errorf("environment variable %s: %w", key, err)
		}
		s.source = "environment variable " + key
	}
	return nil
}

// apply sets the setting from a flag or an environment variable. For a list, each text is one record (name=a,raft=...),
// and the records replace the list.
func (s *setting) apply(texts []string) error {
	if !s.isList() {
		return s.set(strings.Join(texts, ";"))
	}
	s.reset()
	s.itemSources = nil
	for _, text := range texts {
		if strings.TrimSpace(text) == "" {
			continue
		}
		record := map[string]string{}
		for part := range strings.SplitSeq(text, ",") {
			field, value, ok := strings.Cut(strings.TrimSpace(part), "=")
			if !ok {
				return fmt.Errorf("%q is not FIELD=VALUE; for example %s", part, s.example())
			}
			if _, twice := record[field]; twice {
				return fmt.Errorf("duplicate field %s in %q", field, text)
			}
			record[field] = value
		}
		if err := s.addChecked(record); err != nil {
			return err
		}
	}
	return nil
}

func (s *setting) addChecked(record map[string]string) error {
	for field := range record {
		if !slices.Contains(s.Fields, field) {
			return fmt.Errorf("unknown field %q; the fields of %s are %s", field, s.Key, strings.Join(s.Fields, ", "))
		}
	}
	return s.add(record)
}

func (s *setting) example() string {
	return strings.Join(s.Fields[:min(3, len(s.Fields))], "=...,") + "=..."
}
