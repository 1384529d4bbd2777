package command

import (
	"regexp"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/router/common/model"
)

// AtLeast returns a usage error if a flag's value is below minimum.
func AtLeast[T int | int32 | time.Duration](flag string, value, minimum T) error {
	switch {
	case value >= minimum:
		return nil
	case minimum == 0:
		return exit.Usagef("--%s: must not be negative, got %v", flag, value)
	}
	return exit.Usagef("--%s: must be at least %v, got %v", flag, minimum, value)
}

// Duration is a duration flag that also accepts days, as in 7d.
type Duration time.Duration

// Type implements pflag.Value.
func (d *Duration) Type() string { return "duration" }

// String implements pflag.Value.
func (d *Duration) String() string {
	if *d == 0 {
		return "0" // the help would show "0s" as a default, but omits "0"
	}
	return time.Duration(*d).String()
}

// Set implements pflag.Value.
func (d *Duration) Set(text string) error {
	v, err := model.ParseDuration(text)
	*d = Duration(v)
	return err
}

// numberFlag wraps an integer or duration flag so that the flag accepts the same syntax as settings do, such as 50,000 and 1w.
type numberFlag struct{ pflag.Value }

// Set implements pflag.Value. Text in any other syntax, such as a negative number, goes to the wrapped flag unchanged.
func (f numberFlag) Set(text string) error {
	if n, err := model.ParseCount(text); err == nil {
		text = strconv.FormatUint(n, 10)
	} else if d, err := model.ParseDuration(text); err == nil && f.Type() == "duration" {
		text = d.String()
	}
	return f.Value.Set(text)
}

// useNumberFlags wraps each integer and duration flag of cmd and its subcommands in a numberFlag.
func useNumberFlags(cmd *cobra.Command) {
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if slices.Contains([]string{"int", "int32", "int64", "uint", "uint32", "uint64", "duration"}, f.Value.Type()) {
			f.Value = numberFlag{f.Value}
			if f.DefValue == "0s" {
				f.DefValue = "0" // the help would show "0s" as a default, but omits "0"
			}
		}
	})
	for _, sub := range cmd.Commands() {
		useNumberFlags(sub)
	}
}

// Replacement interprets a flag that replaces a whole stored list, such as a user's roles. If the flag is absent, the result is
// nil, which leaves the list unchanged. Otherwise the result is the flag's non-empty values, so an empty flag clears the list.
func Replacement(cmd *cobra.Command, flag string, values []string) *[]string {
	if !cmd.Flags().Changed(flag) {
		return nil
	}
	return new(slices.DeleteFunc(append([]string{}, values...), func(v string) bool { return v == "" }))
}

// ParseValidity parses the value of --valid, a positive duration such as 365d. Its errors are usage errors.
func ParseValidity(s string) (time.Duration, error) {
	d, err := model.ParseDuration(s)
	if err != nil {
		return 0, exit.Usagef("--valid: %w", err)
	}
	if d <= 0 {
		return 0, exit.Usagef("--valid: %q must be positive, for example 365d", s)
	}
	return d, nil
}

// validName matches the names of contexts, clusters and nodes.
var validName = regexp.MustCompile(`^[A-Za-z0-9]([A-Za-z0-9._-]{0,62}[A-Za-z0-9])?$`)

// CheckName returns a usage error unless name is valid for a context, a cluster or a node. The first argument, such as "--name",
// is the error's prefix.
func CheckName(what, name string) error {
	if !validName.MatchString(name) {
		return exit.Usagef("%s: %q is not a valid name; use up to 64 letters and digits, with . _ - between them", what, name)
	}
	return nil
}
