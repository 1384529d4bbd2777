package configure

import (
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// printLimitsChanges lists the subscriptions whose limits change, and how many messages each subscription drops.
func printLimitsChanges(w io.Writer, change *admin.PolicyChange) {
	all := change.Subscriptions
	if len(all) == 0 {
		return
	}
	fmt.Fprintln(w)
	dropped, removed := uint64(0), 0
	t := output.NewTable(w, "SUBSCRIPTION", "OWNER", "ADDRESS", "LIMIT", "FROM", "TO", "DROPS")
	for i := range all {
		if dropped += all[i].Drops; all[i].Expires {
			removed++
		}
		s := &all[i]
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
	text := fmt.Sprintf("subscriptions with changed limits: %s; messages dropped: %s", human.Count(len(all)), human.Count(dropped))
	if removed > 0 {
		text += fmt.Sprintf("; subscriptions removed: %s", human.Count(removed))
	}
	fmt.Fprintln(w, text)
}

// printPendingDeadLetters lists the subscriptions that still have messages to move to a dead-letter address that the new policy
// changes.
func printPendingDeadLetters(w io.Writer, change *admin.PolicyChange) {
	if len(change.DeadLetters) == 0 {
		return
	}
	fmt.Fprintln(w)
	t := output.NewTable(w, "SUBSCRIPTION", "OWNER", "ADDRESS", "DEAD-LETTER ADDRESS", "MESSAGES", "EFFECT")
	for _, c := range change.DeadLetters {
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
		var others []string
		for _, pattern := range e.Shadowed {
			others = append(others, strconv.Quote(pattern))
		}
		fmt.Fprintf(w, "%s: rule %q applies; it is more specific than %s\n\n", human.Escape(e.Address), e.Rule, strings.Join(others, ", "))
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
