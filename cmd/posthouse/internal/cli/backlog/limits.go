// Package backlog has the flags and texts for the limits, position and state of a subscription or queue, so that
// subscription, sub, policy and top use the same words.
package backlog

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/common/model"
)

// LimitFlags declares a flag for each limit. It returns a function that parses the flags into l.
func LimitFlags(flags *pflag.FlagSet, l *model.Limits) func() error {
	text := map[string]*string{}
	for _, f := range model.LimitFields() {
		text[f.Name] = flags.String(f.Name, "", fmt.Sprintf("%s (`%s` or %s)", f.Usage, f.Unit, f.Keyword()))
		if f.Unit == model.Switch {
			flags.Lookup(f.Name).Usage = f.Usage + " (`on|off`)"
		}
		command.GroupFlags(flags, "Further limits", f.Name)
	}
	overflow := flags.String("overflow", "", "`MODE` at a limit: drop-oldest, drop-newest, suspend, or reject if the policy allows it")
	command.GroupFlags(flags, "Limits", human.MainLimits...)
	return func() (err error) {
		for _, f := range model.LimitFields() {
			if !flags.Changed(f.Name) {
				continue
			}
			if err := f.Set(l, *text[f.Name]); err != nil {
				return exit.Usagef("--%s: %w", f.Name, err)
			}
		}
		if *overflow != "" {
			if l.Overflow, err = model.ParseOverflow(*overflow); err != nil {
				return exit.Usagef("--overflow: %w", err)
			}
		}
		return nil
	}
}

// WarnIgnoredLimits names each requested limit that a subscription does not have.
func WarnIgnoredLimits(w io.Writer, requested, got model.Limits, reason string) {
	warn := func(name, value string) {
		fmt.Fprintf(w, "warning: %s is %s, because %s; see `subscription set`\n", name, value, reason)
	}
	for _, f := range model.LimitFields() {
		if want, have := *f.At(&requested), *f.At(&got); want != 0 && model.Bound(want) != model.Bound(have) {
			warn(f.Name, human.LimitOf(f, have))
		}
	}
	if requested.Overflow != 0 && requested.Overflow != got.Overflow {
		warn("overflow", got.Overflow.String())
	}
}

// LimitLines returns a line with the main limits, and a line for each other limit that is set. With all it omits none.
func LimitLines(l model.Limits, isQueue, all bool) []string {
	var main, others []string
	for _, limit := range human.Limits(l) {
		text := limit.Name + " " + limit.Value
		if isQueue && limit.Name == "expires-after" && limit.IsSet {
			text += " (only while empty and unused)"
		}
		if limit.IsMain {
			main = append(main, text)
		} else if limit.IsSet || all {
			others = append(others, text)
		}
	}
	return append([]string{strings.Join(main, ", ")}, others...)
}

// LimitsText lists the main limits of a subscription, and the others that are set.
func LimitsText(l model.Limits) string { return strings.Join(LimitLines(l, false, false), ", ") }

// QueueLimitsText is LimitsText for a queue. It points out that a queue with a backlog never expires.
func QueueLimitsText(l model.Limits) string { return strings.Join(LimitLines(l, true, false), ", ") }
