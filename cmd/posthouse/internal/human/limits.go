package human

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// MainLimits names the limits that every user must know. Other limits are shown only if set, or on request.
var MainLimits = []string{"max-messages", "max-bytes", "max-age", "overflow"}

// NamedLimit is a limit in force, with the value formatted for display.
type NamedLimit struct {
	Name, Usage, Value string
	IsMain             bool // the limit is in MainLimits
	IsSet              bool // the value differs from the built-in default
}

// Limits lists all limits in force, starting with MainLimits.
func Limits(l model.Limits) []NamedLimit {
	var main, others []NamedLimit
	for _, f := range model.LimitFields() {
		limit := NamedLimit{Name: f.Name, Usage: f.Usage, Value: LimitOf(f, *f.At(&l)), IsMain: slices.Contains(MainLimits, f.Name)}
		limit.IsSet = limit.Value != LimitOf(f, f.Default)
		if limit.IsMain {
			main = append(main, limit)
		} else {
			others = append(others, limit)
		}
	}
	overflow := NamedLimit{
		Name: "overflow", Usage: "what happens at a backlog limit", Value: l.Overflow.Format(),
		IsMain: true, IsSet: l.Overflow != model.OverflowDropOldest && l.Overflow != model.OverflowUnset,
	}
	return slices.Concat(main, []NamedLimit{overflow}, others)
}

// LimitChanges lists the limits that differ.
func LimitChanges(before, after model.Limits) (changes []admin.FieldChange) {
	for _, f := range model.LimitFields() {
		// Compare the numbers, because two different sizes can round to the same text.
		if from, to := *f.At(&before), *f.At(&after); from != to {
			changes = append(changes, admin.FieldChange{Name: f.Name, From: LimitOf(f, from), To: LimitOf(f, to)})
		}
	}
	if before.Overflow != after.Overflow {
		changes = append(changes, admin.FieldChange{Name: "overflow", From: before.Overflow.Format(), To: after.Overflow.Format()})
	}
	return changes
}

// LimitState describes a backlog that has reached a limit, given the subscription's first admin.BlockedReason, such as
// "dropping". It returns "" if the reason does not concern a limit.
func LimitState(reason string) string {
	return limitStates[reason]
}

var limitStates = map[string]string{
	"suspended": "suspended by a limit",
	"rejecting": "rejecting publishes at a limit",
	"dropping":  "dropping messages (now or in the last minute)",
	"full":      "full",
}
