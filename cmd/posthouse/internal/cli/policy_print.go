package cli

import (
	"fmt"
	"io"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func printDifference(w io.Writer, output, version, file string, list []admin.PolicyDifference) error {
	if output == "json" {
		return printJSON(w, list)
	}
	if _, err := fmt.Fprintf(w, "--- current policy, version %s\n+++ %s\n", version, printable(file)); err != nil {
		return err
	}
	return writeDifference(w, list)
}

// writeDifference writes the changes as a diff of the policy file.
func writeDifference(w io.Writer, list []admin.PolicyDifference) error {
	var b strings.Builder
	for i, d := range list {
		sign, begin, item := ' ', "default:", true
		switch {
		case d.Pattern != "":
			if i == 0 || list[i-1].Pattern == "" {
				b.WriteString(" policies:\n")
			}
			begin = "  - " + config.Entry{Field: "pattern", Text: d.Pattern}.String()
		case d.User != "":
			if i == 0 || list[i-1].User == "" {
				b.WriteString(" users:\n")
			}
			begin = "  - " + config.Entry{Field: "name", Text: d.User}.String()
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

// maxShown limits the rows that apply prints. --dry-run prints all.
const maxShown = 20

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
	if err := printOrphanedQueues(w, change); err != nil {
		return err
	}
	if err := printPendingDeadLetters(w, change); err != nil {
		return err
	}
	text := "policy applied, version %s\n"
	if change.DryRun {
		text = "dry run: nothing was changed; the current version is %s\n"
	}
	_, err := fmt.Fprintf(w, text, change.Version)
	return err
}

func printLimitsChanges(w io.Writer, change *admin.PolicyChange) error {
	all := change.Subscriptions
	if len(all) == 0 {
		_, err := fmt.Fprintln(w, "\nno subscription's limits change")
		return err
	}
	fmt.Fprintln(w)
	shown, dropped, removed := all, uint64(0), 0
	if !change.DryRun {
		shown = all[:min(len(all), maxShown)]
	}
	t := newTable(w, "SUBSCRIPTION", "OWNER", "ADDRESS", "LIMIT", "FROM", "TO", "DROPS")
	for i := range all {
		if dropped += all[i].Drops; all[i].Expires {
			removed++
		}
	}
	for i := range shown {
		s := &shown[i]
		for n, l := range s.Limits {
			drops := ""
			switch {
			case n > 0:
			case s.Error != "":
				drops = "unknown: " + s.Error
			case s.Expires:
				drops = fmt.Sprintf("%s, and is removed by expires-after", thousands(s.Drops))
			default:
				drops = thousands(s.Drops)
			}
			t.row(s.Name, s.Owner, s.Address, l.Name, none(l.From), none(l.To), drops)
		}
	}
	if err := t.flush(); err != nil {
		return err
	}
	if more := len(all) - len(shown); more > 0 {
		fmt.Fprintf(w, "and %s more\n", thousands(more))
	}
	text := fmt.Sprintf("subscriptions with changed limits: %s; messages dropped: %s", thousands(len(all)), thousands(dropped))
	if removed > 0 {
		text += fmt.Sprintf("; subscriptions removed: %s", thousands(removed))
	}
	_, err := fmt.Fprintln(w, text)
	return err
}

// printOrphanedQueues lists the queues that the new policy no longer declares, with their backlogs.
func printOrphanedQueues(w io.Writer, change *admin.PolicyChange) error {
	if len(change.OrphanedQueues) == 0 {
		return nil
	}
	fmt.Fprintln(w)
	t := newTable(w, "FORMER QUEUE", "BACKLOG", "SIZE", "CONSUMERS")
	left := uint64(0)
	for i, u := range change.OrphanedQueues {
		left += u.Messages
		switch {
		case i >= maxShown && !change.DryRun:
		case u.Error != "":
			t.row(u.Address, "unknown: "+u.Error, "", "")
		default:
			t.row(u.Address, thousands(u.Messages), config.FormatSize(int64(u.Bytes)), thousands(u.Consumers))
		}
	}
	if err := t.flush(); err != nil {
		return err
	}
	_, err := fmt.Fprintf(w, "addresses that are no longer queues: %s; their consumers are detached,\nand %s messages stay undeliverable until the address is a queue again\n",
		thousands(len(change.OrphanedQueues)), thousands(left))
	return err
}

// printPendingDeadLetters lists the messages that wait for a dead-letter address that the new policy changes.
func printPendingDeadLetters(w io.Writer, change *admin.PolicyChange) error {
	if len(change.DeadLetters) == 0 {
		return nil
	}
	fmt.Fprintln(w)
	t := newTable(w, "SUBSCRIPTION", "OWNER", "ADDRESS", "DEAD-LETTER ADDRESS", "MESSAGES", "EFFECT")
	for i, c := range change.DeadLetters {
		if i >= maxShown && !change.DryRun {
			break
		}
		effect := "moved to " + c.To
		if c.To == "" {
			effect = "dropped"
		}
		if c.Expired {
			effect = "expired messages are " + effect
		}
		t.row(c.Name, c.Owner, c.Address, c.From, thousands(c.Messages), effect)
	}
	if err := t.flush(); err != nil {
		return err
	}
	_, err := fmt.Fprintf(w, "subscriptions with pending dead letters whose address changes: %s\n", thousands(len(change.DeadLetters)))
	return err
}

func printExplanation(w io.Writer, e *admin.Explanation) error {
	if e.StaleSince != nil {
		fmt.Fprintf(w, "this node has been partitioned from the cluster for %s; its policy may be out of date\n", ago(*e.StaleSince))
	}
	switch {
	case e.Rule == "":
		fmt.Fprintf(w, "%s: no rule matches, so the default applies\n\n", printable(e.Address))
	case len(e.Shadowed) == 0:
		fmt.Fprintf(w, "%s: rule %q applies; no other rule matches\n\n", printable(e.Address), e.Rule)
	default:
		fmt.Fprintf(w, "%s: rule %q applies; it is more specific than %q\n\n", printable(e.Address), e.Rule, e.Shadowed)
	}
	t := newTable(w, "FIELD", "VALUE", "SOURCE")
	for _, f := range e.Fields {
		t.row(f.Name, f.Value, f.Source)
	}
	if err := t.flush(); err != nil {
		return err
	}
	text := "each message goes to one consumer, and nothing is stored"
	if e.Limits != nil {
		text = "a subscription that requests no limits gets " + limitsText(*e.Limits)
	}
	if e.QueueLimits != nil {
		text = "the queue gets " + queueLimitsText(*e.QueueLimits) + "\n" + text
	}
	_, err := fmt.Fprintf(w, "\n%s\n", text)
	return err
}
