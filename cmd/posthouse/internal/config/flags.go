package config

import (
	"fmt"
	"strings"

	"github.com/spf13/pflag"
)

// Flags holds the command-line flags of all settings.
type Flags struct {
	set    *pflag.FlagSet
	values map[string]*string
	lists  map[string]*[]string
}

// AddFlags declares a flag for each setting. The flags hold text, which Load parses like that of any other source.
func AddFlags(set *pflag.FlagSet) *Flags {
	f := &Flags{set: set, values: map[string]*string{}, lists: map[string]*[]string{}}
	for _, s := range newTable(&Config{}).settings {
		if s.isList() {
			f.lists[s.Key] = set.StringArray(s.Key, nil, s.Usage)
		} else {
			f.values[s.Key] = set.String(s.Key, s.Default, s.Usage)
		}
	}
	return f
}

// FlagUsages returns the help for the flags of AddFlags: a heading for each group, and one line for each flag.
func FlagUsages() string {
	var b strings.Builder
	group := ""
	for _, s := range Settings() {
		if s.Group != group {
			group = s.Group
			fmt.Fprintf(&b, "\n\n%s:", group)
		}
		fmt.Fprintf(&b, "\n  %-44s %s", "--"+s.Key+" "+s.Type, s.Usage)
		switch {
		case s.Fields != nil:
			b.WriteString(" (repeatable)")
		case s.Default != "":
			fmt.Fprintf(&b, " (default %s)", s.Default)
		}
	}
	return b.String()
}

func (t *table) readFlags(f *Flags) error {
	for _, s := range t.settings {
		if !f.set.Changed(s.Key) {
			continue
		}
		texts := f.lists[s.Key]
		if !s.isList() {
			texts = &[]string{*f.values[s.Key]}
		}
		if err := s.apply(*texts); err != nil {
			return fmt.Errorf("--%s: %w", s.Key, err)
		}
		s.source = "--" + s.Key
	}
	return nil
}
