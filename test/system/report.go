package system

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// maxViolations is how many violations a report prints. The later ones mostly follow from the first.
const maxViolations = 5

// Report is the result of a run.
type Report struct {
	// Violations describes each broken guarantee. The run has passed if there is none.
	Violations []string
	// Exceptions counts the cases that the checker has let pass, by name.
	Exceptions map[string]int
	// Faults counts the faults at single nodes, and Accepted the messages that publishers saw accepted.
	Faults, Accepted int
	// ProbeSteps counts the steps of probes whose results have matched the model.
	ProbeSteps int

	seed    uint64
	plan    *plan
	history *history
}

func newReport(seed uint64, p *plan, h *history) *Report {
	r := &Report{Violations: slices.Clone(h.problems), Exceptions: map[string]int{}, seed: seed, plan: p, history: h}
	for _, f := range h.faults {
		if f.kind != memberChange {
			r.Faults++
		}
	}
	for _, m := range h.messages {
		if m.outcome == accepted || (m.txn != nil && m.txn.outcome == accepted) {
			r.Accepted++
		}
	}
	return r
}

// Summary describes the run in one line.
func (r *Report) Summary() string {
	h := r.history
	return fmt.Sprintf("seed %d: %d faults and %d changes in %.0f s (%.0f s calm), drained at %.0f s; "+
		"%d of %d messages accepted, %d deliveries, %d steps of probes, %d audits",
		r.seed, r.Faults, len(h.changes), h.calmed.Seconds(), h.calmTime(period{0, h.calmed}).Seconds(), h.drained.Seconds(),
		r.Accepted, len(h.messages), len(h.deliveries), r.ProbeSteps, len(h.audits))
}

// String returns the first violations, and what is needed to understand them. Times are seconds since the run's start.
func (r *Report) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "%s\n%d violations\n", r.Summary(), len(r.Violations))
	list(&b, "violations", r.Violations[:min(len(r.Violations), maxViolations)])
	fmt.Fprintf(&b, "features: %v\nstart: %s\n", r.plan.features, r.history.start.UTC().Format("15:04:05.000"))
	list(&b, "backlogs", r.plan.backlogs)
	list(&b, "faults", r.history.faults)
	list(&b, "changes", r.history.changes)
	return b.String()
}

// Details returns the whole history, and the exceptions.
func (r *Report) Details() string {
	var b strings.Builder
	list(&b, "violations", r.Violations)
	for _, name := range slices.Sorted(maps.Keys(r.Exceptions)) {
		fmt.Fprintf(&b, "exception: %s: %d\n", name, r.Exceptions[name])
	}
	list(&b, "messages", r.history.messages)
	list(&b, "links", r.history.consumerLinks)
	list(&b, "deliveries", r.history.deliveries)
	list(&b, "statuses", r.history.statuses)
	return b.String()
}

func list[T any](b *strings.Builder, title string, items []T) {
	fmt.Fprintf(b, "%s:\n", title)
	for _, item := range items {
		fmt.Fprintf(b, "  %v\n", item)
	}
}
