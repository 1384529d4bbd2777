package cli

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strconv"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// atRisk lists the subscriptions whose backlogs come to a limit as things go, the first one first.
func atRisk(all []admin.Subscription) []admin.Subscription {
	all = slices.DeleteFunc(all, func(s admin.Subscription) bool { return s.Forecast == nil || s.Forecast.Limit == "" })
	slices.SortStableFunc(all, func(a, b admin.Subscription) int { return cmp.Compare(limitIn(&a), limitIn(&b)) })
	return all
}

func limitIn(s *admin.Subscription) time.Duration {
	d, _ := time.ParseDuration(s.Forecast.LimitIn)
	return d
}

func printRisk(w io.Writer, all []admin.Subscription) error {
	if len(all) == 0 {
		_, err := fmt.Fprintln(w, "no backlog comes to a limit, as things go")
		return err
	}
	t := newTable(w, "NAME", "OWNER", "ADDRESS", "LIMIT", "REACHED", "BACKLOG", "SIZE", "IN/S", "OUT/S", "LOST", "SINCE")
	for i := range all {
		s := &all[i]
		lost, since := "0", ""
		if s.LimitDrops != nil {
			lost, since = thousands(s.LimitDrops.Messages), timeText(s.LimitDrops.Since)
		}
		t.row(s.Name, s.Owner, s.Address, s.Forecast.Limit, reached(s.Forecast), thousands(s.Messages), config.FormatSize(int64(s.Bytes)),
			perSecond(s.Forecast.In.Messages), perSecond(s.Forecast.Out.Messages), lost, since)
	}
	return t.flush()
}

// reached says when a limit is.
func reached(o *admin.Forecast) string {
	if o.LimitIn == "0s" {
		return "now"
	}
	return "in " + o.LimitIn
}

// perSecond has three digits that matter.
func perSecond(v float64) string {
	if v >= 100 {
		return thousands(uint64(v + .5))
	}
	return strconv.FormatFloat(v, 'g', 3, 64)
}

// idle lists the subscriptions that nobody has been attached to for so long, the one first that has waited longest.
func idle(all []admin.Subscription, away time.Duration, now time.Time) []admin.Subscription {
	all = slices.DeleteFunc(all, func(s admin.Subscription) bool { return s.DetachedSince == nil || now.Sub(*s.DetachedSince) < away })
	slices.SortStableFunc(all, func(a, b admin.Subscription) int { return a.DetachedSince.Compare(*b.DetachedSince) })
	return all
}

func printIdle(w io.Writer, all []admin.Subscription) error {
	t := newTable(w, "NAME", "OWNER", "ADDRESS", "NOBODY SINCE", "EXPIRES AFTER", "BACKLOG", "SIZE", "PINNED", "LOST")
	for i := range all {
		s := &all[i]
		lost := uint64(0)
		if s.LimitDrops != nil {
			lost = s.LimitDrops.Messages
		}
		t.row(s.Name, s.Owner, s.Address, timeText(s.DetachedSince), none(s.Limits.ExpiresAfter), thousands(s.Messages), config.FormatSize(int64(s.Bytes)), config.FormatSize(int64(s.PinnedBytes)), thousands(lost))
	}
	return t.flush()
}

func timeText(at *time.Time) string {
	if at == nil {
		return ""
	}
	return at.Local().Format(time.DateTime)
}

// outlookText says what comes, in one line for a subscription's page.
func outlookText(o *admin.Forecast) string {
	switch {
	case o.Limit == "":
		return "none is in sight, as things go"
	case o.LimitIn == "0s":
		return o.Limit + ": it is there"
	}
	return o.Limit + " is reached " + reached(o) + ", as things go"
}

// flowText says how fast a backlog is filled and emptied.
func flowText(o *admin.Forecast) string {
	one := func(r admin.Rate) string {
		return fmt.Sprintf("%s/s (%s/s)", perSecond(r.Messages), config.FormatSize(int64(r.Bytes)))
	}
	return fmt.Sprintf("in %s, out %s, over the last %s", one(o.In), one(o.Out), o.Window)
}

func lostText(l *admin.LimitDrops) string {
	text := fmt.Sprintf("%s messages, %s", thousands(l.Messages), config.FormatSize(int64(l.Bytes)))
	if l.Since != nil {
		text += ", the first at " + timeText(l.Since)
	}
	return text
}
