package subscription

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// atRisk returns the subscriptions that are at a limit or will reach one at the current rates, soonest first.
func atRisk(all []admin.Subscription) []admin.Subscription {
	all = slices.DeleteFunc(all, func(s admin.Subscription) bool { return !output.IsAtRisk(&s) })
	slices.SortStableFunc(all, func(a, b admin.Subscription) int { return cmp.Compare(output.TimeToLimit(&a), output.TimeToLimit(&b)) })
	return all
}

func printRisk(w io.Writer, all []admin.Subscription, width int) {
	if len(all) == 0 {
		fmt.Fprintln(w, "no backlog will reach a limit at the current rates")
		return
	}
	t := newListTable("NAME", "OWNER", "LIMIT", "REACHED", "BACKLOG", "IN/S", "OUT/S", "LIMIT DROPS")
	for i := range all {
		s := &all[i]
		t.row(s.Name, s.Owner, s.Forecast.Limit, output.TimeToLimitText(s), human.Count(s.Messages),
			human.Rate(s.Forecast.In.Messages), human.Rate(s.Forecast.Out.Messages), human.Count(output.LimitDrops(s).Messages))
	}
	t.print(w, width)
}

// idle returns the subscriptions that have had no subscriber for at least minIdle, longest first.
func idle(all []admin.Subscription, minIdle time.Duration, now time.Time) []admin.Subscription {
	all = slices.DeleteFunc(all, func(s admin.Subscription) bool { return s.IdleSince == nil || now.Sub(*s.IdleSince) < minIdle })
	slices.SortStableFunc(all, func(a, b admin.Subscription) int { return a.IdleSince.Compare(*b.IdleSince) })
	return all
}

func printIdle(w io.Writer, all []admin.Subscription, width int) {
	t := newListTable("NAME", "OWNER", "IDLE FOR", "EXPIRES AFTER", "BACKLOG", "PINNED", "LIMIT DROPS")
	for i := range all {
		s := &all[i]
		t.row(s.Name, s.Owner, output.Ago(*s.IdleSince), human.Limit(model.Millis, s.Limits.ExpiresAfterMS),
			ifKnown(s, human.Count(s.Messages)), ifKnown(s, config.FormatSize(int64(s.PinnedBytes))),
			human.Count(output.LimitDrops(s).Messages))
	}
	t.print(w, width)
}

func timeText(at *time.Time) string {
	if at == nil {
		return ""
	}
	return at.Local().Format(time.DateTime)
}

// forecastText describes the next limit that a backlog will reach.
func forecastText(s *admin.Subscription) string {
	f := s.Forecast
	switch {
	case f.Limit == "":
		return "none at the current rates"
	case f.TimeToLimit == "0s":
		return f.Limit + ", reached " + output.TimeToLimitText(s)
	}
	return f.Limit + ", reached " + output.TimeToLimitText(s) + " at the current rates"
}

// flowText describes the rates at which a backlog fills and drains.
func flowText(f *admin.Forecast) string {
	format := func(r admin.Rate) string {
		return fmt.Sprintf("%s/s (%s/s)", human.Rate(r.Messages), config.FormatSize(int64(r.Bytes)))
	}
	return fmt.Sprintf("in %s, out %s, over the last %s", format(f.In), format(f.Out), f.Window)
}

func limitDropsText(l *admin.LimitDrops) string {
	text := fmt.Sprintf("%s, %s", human.Plural(l.Messages, "message"), config.FormatSize(int64(l.Bytes)))
	if l.Since != nil {
		text += ", the first at " + timeText(l.Since)
	}
	return text
}
