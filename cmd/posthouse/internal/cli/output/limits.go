package output

import (
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/common/model"
)

// LimitLines returns one line with the main limits (max-messages, max-bytes, max-age and overflow), and then a line for each
// other limit. Other limits that are unset appear only if the last argument is true.
func LimitLines(l model.Limits, expiresOnlyIfEmpty, all bool) []string {
	var main, others []string
	for _, limit := range human.Limits(l) {
		text := limit.Name + " " + limit.Value
		if expiresOnlyIfEmpty && limit.Name == "expires-after" && limit.IsSet {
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

// QueueLimitsText is like LimitsText for a queue, and points out that a queue with a backlog never expires.
func QueueLimitsText(l model.Limits) string { return strings.Join(LimitLines(l, true, false), ", ") }
