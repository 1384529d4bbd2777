package output

import (
	"cmp"
	"strconv"
	"strings"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// AttachmentText returns the number of consumers of a queue or shared subscription, and otherwise the subscriber's node.
func AttachmentText(s *admin.Subscription) string {
	if s.Queue || s.Shared {
		return human.Plural(s.Consumers, "consumer")
	}
	return s.AttachedNode
}

// IsIdle reports whether a blocked reason only means that there is nothing to deliver. A subscription whose selector has refused
// every message so far (unmatched > 0) is not idle, because the selector is probably wrong.
func IsIdle(reason string, unmatched uint64) bool {
	return reason == "empty" || (reason == "no-messages-yet" && unmatched == 0)
}

// ReasonsText joins the names of the reasons that block delivery, leaving out the idle reasons (see IsIdle).
func ReasonsText(list []admin.BlockedReason) string {
	var names []string
	for _, r := range list {
		if !IsIdle(r.Reason, r.Unmatched) {
			names = append(names, r.Reason)
		}
	}
	return strings.Join(names, ",")
}

// StatusText returns the STATUS column of a subscription. In order of priority, that is a state other than active, the main
// reason why the subscription is blocked, or the number of consumers. `subscription why` gives all the reasons.
func StatusText(s *admin.Subscription) string {
	reason, _, _ := strings.Cut(ReasonsText(s.BlockedReasons), ",")
	switch {
	case s.State != "active":
		return s.State
	case reason != "":
		return reason
	case s.Error != "":
		return "?"
	}
	return ConsumersText(s.Summary().Consumers)
}

// ConsumersText returns the status of a backlog that is not blocked, such as "2 consumers". Without consumers, the status is
// "no-consumer", which is also the reason that a node reports when messages are waiting.
func ConsumersText(consumers uint64) string {
	if consumers == 0 {
		return "no-consumer"
	}
	return human.Plural(consumers, "consumer")
}

// UsedText formats how close a backlog is to its nearest limit, as a percentage.
func UsedText(s *admin.Subscription) string { return strconv.Itoa(int(s.Used()*100)) + "%" }

// IsAtRisk reports whether s is at a limit, or will reach a limit at the current rates.
func IsAtRisk(s *admin.Subscription) bool { return s.Forecast != nil && s.Forecast.Limit != "" }

// TimeToLimit returns the time until s reaches a limit. s must be at risk.
func TimeToLimit(s *admin.Subscription) time.Duration {
	d, _ := time.ParseDuration(s.Forecast.TimeToLimit)
	return d
}

// TimeToLimitText formats when s reaches its limit: "in 3h 20m", "now" or "recently". s must be at risk.
func TimeToLimitText(s *admin.Subscription) string {
	if remaining := TimeToLimit(s); remaining > 0 {
		return "in " + human.Duration(remaining)
	}
	// The subscription keeps reporting the blocked reason "dropping" for a minute after the last drop. If the backlog has shrunk
	// below its limits since, say "recently" instead of "now".
	mayHaveRecovered := s.Summary().Blocked == "dropping" && s.Overflowing == nil && s.Used() < 1
	if mayHaveRecovered {
		return "recently"
	}
	return "now"
}

// LimitDrops returns s.LimitDrops, or zeros if there are none.
func LimitDrops(s *admin.Subscription) *admin.LimitDrops {
	return cmp.Or(s.LimitDrops, &admin.LimitDrops{})
}

// UnknownGapText describes a gap of unknown size.
func UnknownGapText(cause string) string {
	const missing = "an unknown number of messages may be missing, because "
	if cause == model.CauseRecovered.String() || cause == model.CauseRestored.String() {
		return missing + "the cluster was " + cause
	}
	if cause == model.CauseUpstream.String() {
		return missing + "a cluster that forwards to this one lost its backlog, or was recovered, restored or partitioned"
	}
	return missing + "the retained history has dropped some since the start position (" + cause + ")"
}
