package configure

import (
	"fmt"
	"io"
	"slices"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// writeDifference writes the changes as a diff of the policy file.
func writeDifference(w io.Writer, list []admin.PolicyDifference) {
	for i, d := range list {
		sign, begin, indent := ' ', "default:", "    "
		switch {
		case d.Pattern != "":
			if i == 0 || list[i-1].Pattern == "" {
				fmt.Fprint(w, " policies:\n")
			}
			begin = "  - " + config.FormatEntry(model.Entry{Field: "pattern", Text: d.Pattern})
		case d.User != "":
			if i == 0 || list[i-1].User == "" {
				fmt.Fprint(w, " users:\n")
			}
			begin = "  - " + config.FormatEntry(model.Entry{Field: "name", Text: d.User})
		case d.UserRule:
			begin, indent = "default-user:", "  "
		default:
			indent = "  "
		}
		switch d.Change {
		case "added":
			sign = '+'
		case "removed":
			sign = '-'
		}
		fmt.Fprintf(w, "%c%s\n", sign, begin)
		for _, f := range d.Fields {
			if f.From != "" {
				fmt.Fprintf(w, "-%s%s: %s\n", indent, f.Name, f.From)
			}
			if f.To != "" {
				fmt.Fprintf(w, "+%s%s: %s\n", indent, f.Name, f.To)
			}
		}
	}
}

// maxShown limits the rows that apply prints. --dry-run prints all.
const maxShown = 20

func printPolicyChange(w io.Writer, change *admin.PolicyChange) {
	if len(change.Differences) == 0 {
		fmt.Fprintf(w, "policy unchanged, version %s\n", change.Version)
		return
	}
	writeDifference(w, change.Differences)
	printLimitsChanges(w, change)
	printOrphanedQueues(w, change)
	printPendingDeadLetters(w, change)
	for _, text := range slices.Concat(loss.OfDiscarding(change.Discarding), loss.OfRetention(change.Retention), loss.OfPurging(change.MayPurge)) {
		fmt.Fprintln(w, "this change", human.Escape(text))
	}
	text := "policy applied, version %s\n"
	if change.DryRun {
		text = "dry run: nothing was changed; the current version is %s\n"
	}
	fmt.Fprintf(w, text, change.Version)
}

func printLimitsChanges(w io.Writer, change *admin.PolicyChange) {
	all := change.Subscriptions
	if len(all) == 0 {
		fmt.Fprintln(w, "\nno subscription's limits change")
		return
	}
	fmt.Fprintln(w)
	shown, dropped, removed := all, uint64(0), 0
	if !change.DryRun {
		shown = all[:min(len(all), maxShown)]
	}
	t := output.NewTable(w, "SUBSCRIPTION", "OWNER", "ADDRESS", "LIMIT", "FROM", "TO", "DROPS")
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
				drops = fmt.Sprintf("%s, and is removed by expires-after", human.Count(s.Drops))
			default:
				drops = human.Count(s.Drops)
			}
			t.Row(s.Name, s.Owner, s.Address, l.Name, output.OrNone(l.From), output.OrNone(l.To), drops)
		}
	}
	t.Flush()
	if more := len(all) - len(shown); more > 0 {
		fmt.Fprintf(w, "and %s more\n", human.Count(more))
	}
	text := fmt.Sprintf("subscriptions with changed limits: %s; messages dropped: %s", human.Count(len(all)), human.Count(dropped))
	if removed > 0 {
		text += fmt.Sprintf("; subscriptions removed: %s", human.Count(removed))
	}
	fmt.Fprintln(w, text)
}

// printOrphanedQueues lists the queues that the new policy no longer declares, with their backlogs.
func printOrphanedQueues(w io.Writer, change *admin.PolicyChange) {
	if len(change.OrphanedQueues) == 0 {
		return
	}
	fmt.Fprintln(w)
	t := output.NewTable(w, "FORMER QUEUE", "BACKLOG", "SIZE", "CONSUMERS")
	left := uint64(0)
	for i, u := range change.OrphanedQueues {
		left += u.Messages
		switch {
		case i >= maxShown && !change.DryRun:
		case u.Error != "":
			t.Row(u.Address, "unknown: "+u.Error, "", "")
		default:
			t.Row(u.Address, human.Count(u.Messages), config.FormatSize(int64(u.Bytes)), human.Count(u.Consumers))
		}
	}
	t.Flush()
	fmt.Fprintf(w, "addresses that are no longer queues: %s; their consumers are detached,\n"+
		"and %s messages stay undeliverable until the address is a queue again;\n"+
		"new messages are not stored, and those that find no receiver are discarded\n",
		human.Count(len(change.OrphanedQueues)), human.Count(left))
}

// printPendingDeadLetters lists the messages that wait for a dead-letter address that the new policy changes.
func printPendingDeadLetters(w io.Writer, change *admin.PolicyChange) {
	if len(change.DeadLetters) == 0 {
		return
	}
	fmt.Fprintln(w)
	t := output.NewTable(w, "SUBSCRIPTION", "OWNER", "ADDRESS", "DEAD-LETTER ADDRESS", "MESSAGES", "EFFECT")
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
		t.Row(c.Name, c.Owner, c.Address, c.From, human.Count(c.Messages), effect)
	}
	t.Flush()
	fmt.Fprintf(w, "subscriptions with pending dead letters whose address changes: %s\n", human.Count(len(change.DeadLetters)))
}

func printExplanation(w io.Writer, e admin.Explanation) {
	if e.StaleSince != nil {
		fmt.Fprintf(w, "this node has been partitioned from the cluster for %s; its policy may be out of date\n", output.Ago(*e.StaleSince))
	}
	switch {
	case e.Rule == "":
		fmt.Fprintf(w, "%s: no rule matches, so the default applies\n\n", human.Escape(e.Address))
	case len(e.Shadowed) == 0:
		fmt.Fprintf(w, "%s: rule %q applies; no other rule matches\n\n", human.Escape(e.Address), e.Rule)
	default:
		fmt.Fprintf(w, "%s: rule %q applies; it is more specific than %q\n\n", human.Escape(e.Address), e.Rule, e.Shadowed)
	}
	t := output.NewTable(w, "FIELD", "VALUE", "SOURCE")
	for _, f := range e.Fields {
		t.Row(f.Name, f.Value, f.Source)
	}
	t.Flush()
	text := "each message goes to one consumer, and nothing is stored"
	if e.Limits != nil {
		text = "a subscription that requests no limits gets " + output.LimitsText(*e.Limits)
	}
	if e.QueueLimits != nil {
		text = "the queue gets " + output.QueueLimitsText(*e.QueueLimits) + "\n" + text
	}
	fmt.Fprintf(w, "\n%s\n%s\n", namespaceText(e), text)
}

// namespaceText describes an address's namespace, and its shard if that is known.
func namespaceText(e admin.Explanation) string {
	text := "its namespace is " + human.Namespace(e.Namespace)
	if e.NamespaceRule != "" {
		text += fmt.Sprintf(" (by rule %q)", e.NamespaceRule)
	}
	if e.Shard != 0 {
		text += fmt.Sprintf(", in shard %d", e.Shard)
	}
	return text
}
