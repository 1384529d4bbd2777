package config

import (
	"fmt"
	"strings"

	"github.com/spf13/pflag"
)

// AddFlags declares a flag for each setting. The flags hold unparsed text, so that Load parses all sources in the same way.
func AddFlags(set *pflag.FlagSet) {
	for _, s := range Settings() {
		if s.Fields != nil {
			set.StringArray(s.Key, nil, s.Usage)
		} else {
			set.String(s.Key, s.Default, s.Usage)
		}
	}
	set.Lookup("insecure").NoOptDefVal = "true"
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
		if s.Key == "insecure" {
			s.Type = ""
			s.Default = ""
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

func (t *table) readFlags(set *pflag.FlagSet) error {
	for _, s := range t.settings {
		if !set.Changed(s.Key) {
			continue
		}
		flag := set.Lookup(s.Key).Value
		texts := []string{flag.String()}
		if list, ok := flag.(pflag.SliceValue); ok {
			texts = list.GetSlice()
		}
		if err := s.apply(texts); err != nil {
			return fmt.Errorf("--%s: %w", s.Key, err)
		}
		s.source = "--" + s.Key
	}
	return nil
}
