package cli

import (
	"fmt"
	"io"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func printDifference(w io.Writer, output, version, file string, list []admin.PolicyDifference) error {
	if output == "json" {
		return printJSON(w, list)
	}
	if _, err := fmt.Fprintf(w, "--- in force, version %s\n+++ %s\n", version, printable(file)); err != nil {
		return err
	}
	return writeDifference(w, list)
}

// writeDifference writes what changes as the lines of a file that come and go.
func writeDifference(w io.Writer, list []admin.PolicyDifference) error {
	var b strings.Builder
	for i, d := range list {
		sign, begin, item := ' ', "default:", true
		switch {
		case d.Pattern != "":
			if i == 0 || list[i-1].Pattern == "" {
				b.WriteString(" addresses:\n")
			}
			begin = "  - " + config.Statement{Field: "pattern", Text: d.Pattern}.String()
		case d.User != "":
			if i == 0 || list[i-1].User == "" {
				b.WriteString(" users:\n")
			}
			begin = "  - " + config.Statement{Field: "name", Text: d.User}.String()
		case d.UserRule:
			begin, item = "default-user:", false
		default:
			item = false
		}
		switch d.Change {
		case "added":
			sign = '+'
		case "removed":
			sign = '-'
		}
		fmt.Fprintf(&b, "%c%s\n", sign, begin)
		indent := strings.Repeat(" ", 2)
		if item {
			indent += "  "
		}
		for _, f := range d.Fields {
			if f.From != "" {
				fmt.Fprintf(&b, "-%s%s: %s\n", indent, f.Name, f.From)
			}
			if f.To != "" {
				fmt.Fprintf(&b, "+%s%s: %s\n", indent, f.Name, f.To)
			}
		}
	}
	_, err := io.WriteString(w, b.String())
	return err
}

// mostShown bounds the subscriptions that apply lists; --dry-run lists all.
const mostShown = 20

func printPolicyChange(w io.Writer, change *admin.PolicyChange) error {
	if len(change.Differences) == 0 {
		_, err := fmt.Fprintf(w, "policy unchanged, version %s\n", change.Version)
		return err
	}
	if err := writeDifference(w, change.Differences); err != nil {
		return err
	}
	if err := printLimitsChanges(w, change); err != nil {
		return err
	}
	if err := printUnkept(w, change); err != nil {
		return err
	}
	if err := printWaiting(w, change); err != nil {
		return err
	}
	text := "policy applied, version %s\n"
	if change.DryRun {
		text = "nothing has been changed (dry run); version %s is in force\n"
	}
	_, err := fmt.Fprintf(w, text, change.Version)
	return err
}

func printLimitsChanges(w io.Writer, change *admin.PolicyChange) error {
	all := change.Subscriptions
	if len(all) == 0 {
		_, err := fmt.Fprintln(w, "\nno subscription gets other limits")
		return err
	}
	fmt.Fprintln(w)
	shown, lost, ends := all, uint64(0), 0
	if !change.DryRun {
		shown = all[:min(len(all), mostShown)]
	}
	t := newTable(w, "SUBSCRIPTION", "OWNER", "ADDRESS", "LIMIT", "FROM", "TO", "GIVES UP")
	for i := range all {
		if lost += all[i].Drops; all[i].Expires {
			ends++
		}
	}
	for i := range shown {
		s := &shown[i]
		for n, l := range s.Limits {
			cost := ""
			switch {
			case n > 0:
			case s.Error != "":
				cost = "unknown: " + s.Error
			case s.Expires:
				cost = fmt.Sprintf("%s, and ends: nobody was attached for so long", thousands(s.Drops))
			default:
				cost = thousands(s.Drops)
			}
			t.row(s.Name, s.Owner, s.Address, l.Name, none(l.From), none(l.To), cost)
		}
	}
	if err := t.flush(); err != nil {
		return err
	}
	if more := len(all) - len(shown); more > 0 {
		fmt.Fprintf(w, "and %s more\n", thousands(more))
	}
	text := fmt.Sprintf("subscriptions with other limits: %s; messages given up at once: %s", thousands(len(all)), thousands(lost))
	if ends > 0 {
		text += fmt.Sprintf("; subscriptions that end: %s", thousands(ends))
	}
	_, err := fmt.Fprintln(w, text)
	return err
}

// printUnkept says which addresses are no longer kept, and what is left there.
func printUnkept(w io.Writer, change *admin.PolicyChange) error {
	if len(change.OrphanedQueues) == 0 {
		return nil
	}
	fmt.Fprintln(w)
	t := newTable(w, "NO LONGER KEPT", "BACKLOG", "SIZE", "RECEIVERS")
	left := uint64(0)
	for i, u := range change.OrphanedQueues {
		left += u.Messages
		switch {
		case i >= mostShown && !change.DryRun:
		case u.Error != "":
			t.row(u.Address, "unknown: "+u.Error, "", "")
		default:
			t.row(u.Address, thousands(u.Messages), config.FormatSize(int64(u.Bytes)), thousands(u.Consumers))
		}
	}
	if err := t.flush(); err != nil {
		return err
	}
	_, err := fmt.Fprintf(w, "addresses no longer kept: %s; their receivers' links end, and %s messages stay there that nobody gets until the address is kept again\n",
		thousands(len(change.OrphanedQueues)), thousands(left))
	return err
}

// printWaiting says what becomes of messages that wait for dead letters.
func printWaiting(w io.Writer, change *admin.PolicyChange) error {
	if len(change.DeadLetters) == 0 {
		return nil
	}
	fmt.Fprintln(w)
	t := newTable(w, "SUBSCRIPTION", "OWNER", "ADDRESS", "WAIT FOR", "MESSAGES", "AND THEN")
	for i, c := range change.DeadLetters {
		if i >= mostShown && !change.DryRun {
			break
		}
		then := "go to " + c.To
		if c.To == "" {
			then = "are given up"
		}
		if c.Expired {
			then = "those that have expired " + then
		}
		t.row(c.Name, c.Owner, c.Address, c.From, thousands(c.Messages), then)
	}
	if err := t.flush(); err != nil {
		return err
	}
	_, err := fmt.Fprintf(w, "subscriptions whose messages wait for dead letters that change: %s\n", thousands(len(change.DeadLetters)))
	return err
}

func printExplanation(w io.Writer, e *admin.Explanation) error {
	if e.StaleSince != nil {
		fmt.Fprintf(w, "the node has been cut off from the cluster for %s; this is what it goes by, and the cluster may have changed it\n", ago(*e.StaleSince))
	}
	switch {
	case e.Rule == "":
		fmt.Fprintf(w, "%s: no rule matches, so the default counts\n\n", printable(e.Address))
	case len(e.Shadowed) == 0:
		fmt.Fprintf(w, "%s: the rule of %q counts, the only one that matches\n\n", printable(e.Address), e.Rule)
	default:
		fmt.Fprintf(w, "%s: the rule of %q counts; it is more specific than %q, which match, too\n\n", printable(e.Address), e.Rule, e.Shadowed)
	}
	t := newTable(w, "FIELD", "SAYS", "FROM")
	for _, f := range e.Fields {
		t.row(f.Name, f.Value, f.Source)
	}
	if err := t.flush(); err != nil {
		return err
	}
	text := "each message goes to one consumer, and nothing is kept"
	if e.Limits != nil {
		text = "a subscription that names no limits gets " + limitsText(*e.Limits)
	}
	if e.QueueLimits != nil {
		text = "what is kept here, for all receivers, gets " + keptLimits(*e.QueueLimits) + "\n" + text
	}
	_, err := fmt.Fprintf(w, "\n%s\n", text)
	return err
}
