package command

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
)

// LimitFlags declares a flag for each limit of a subscription or queue. It returns a function that parses the flags into l.
func LimitFlags(flags *pflag.FlagSet, l *model.Limits) func() error {
	text := map[string]*string{}
	for _, f := range model.LimitFields() {
		text[f.Name] = flags.String(f.Name, "", fmt.Sprintf("%s (`%s` or %s)", f.Usage, f.Unit, f.Keyword()))
		if f.Unit == model.Switch {
			flags.Lookup(f.Name).Usage = f.Usage + " (`on|off`)"
		}
		GroupFlags(flags, "Further limits", f.Name)
	}
	overflow := flags.String("overflow", "", "`MODE` for a full backlog: drop-oldest, drop-newest, suspend, or reject (if the policy allows)")
	GroupFlags(flags, "Retention limits", human.MainLimits...)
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

// SelectorUsage is the help of --selector.
const SelectorUsage = "only messages that match this JMS selector `EXPRESSION`, such as \"type = 'vm' AND region <> 'eu'\""

// PositionUsage lists the forms of a position.
const PositionUsage = "earliest, latest, a sequence number, a time (2030-01-31 08:00, or ISO 8601), or a duration ago (-2h)"

// ParsePosition converts the value of a flag to the text form of a model.Start. Beyond the syntax of model.ParseStart, it accepts
// the times of human.ParseTime, and a duration without the minus sign (2h for -2h).
func ParsePosition(flag, text string) (string, error) {
	text = human.NormalizeTime(text)
	if strings.HasPrefix(strings.TrimPrefix(text, "-"), "+") {
		return "", exit.Usagef("--%s: %q is not in the past; use %s", flag, text, PositionUsage)
	}
	for _, form := range []string{text, "-" + text} {
		if start, err := model.ParseStart(form); err == nil {
			return start.String(), nil
		}
	}
	return "", exit.Usagef("--%s: %q is not a position; use %s", flag, text, PositionUsage)
}

// WarnOfSelector prints any warning about --selector, and is the PreRun of commands that read messages with a selector. Commands
// that save a selector in a subscription do not need WarnOfSelector, because the node returns the warning to them.
func WarnOfSelector(cmd *cobra.Command, _ []string) {
	if warning := selector.Warning(cmd.Flag("selector").Value.String()); warning != "" {
		cmd.PrintErrln("warning:", human.Escape(warning))
	}
}
