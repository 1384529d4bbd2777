package cli

import (
	"regexp"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/router/model"
)

// atLeast returns a usage error if a flag's value is below minimum.
func atLeast[T int | int32 | time.Duration](flag string, value, minimum T) error {
	switch {
	case value >= minimum:
		return nil
	case minimum == 0:
		return usage("--%s: must not be negative, got %v", flag, value)
	}
	return usage("--%s: must be at least %v, got %v", flag, minimum, value)
}

// durationFlag is a duration flag that also accepts days, as in 7d.
type durationFlag time.Duration

func (d *durationFlag) Type() string { return "duration" }

func (d *durationFlag) String() string {
	if *d == 0 {
		return "0" // so that the help shows no default
	}
	return time.Duration(*d).String()
}

func (d *durationFlag) Set(text string) error {
	v, err := model.ParseDuration(text)
	*d = durationFlag(v)
	return err
}

// replacement returns the values of a list flag without empty ones, or nil if the flag is absent.
func replacement(cmd *cobra.Command, flag string, values []string) *[]string {
	if !cmd.Flags().Changed(flag) {
		return nil
	}
	return new(slices.DeleteFunc(append([]string{}, values...), func(v string) bool { return v == "" }))
}

func parseValidity(s string) (time.Duration, error) {
	d, err := model.ParseDuration(s)
	if err != nil {
		return 0, usage("--valid: %w", err)
	}
	if d <= 0 {
		return 0, usage("--valid: %q must be positive, for example 365d", s)
	}
	return d, nil
}

// validName matches the names of contexts, clusters and nodes.
var validName = regexp.MustCompile(`^[A-Za-z0-9]([A-Za-z0-9._-]{0,62}[A-Za-z0-9])?$`)

func checkName(what, name string) error {
	if !validName.MatchString(name) {
		return usage("%s: %q is not a valid name; use up to 64 letters and digits, with . _ - between them", what, name)
	}
	return nil
}
