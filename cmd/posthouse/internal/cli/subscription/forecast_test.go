package subscription

import (
	"math"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// --risk and --idle filter the subscriptions and list the most urgent first.
func TestRiskAndIdleFiltersListTheMostUrgentFirst(t *testing.T) {
	now := time.Now()
	ago := func(d time.Duration) *time.Time {
		at := now.Add(-d)
		return &at
	}
	sub := func(name, limit, in string, left *time.Time) admin.Subscription {
		return admin.Subscription{Name: name, IdleSince: left,
			Forecast: &admin.Forecast{Limit: limit, TimeToLimit: in, In: admin.Rate{Messages: 1234.5}, Out: admin.Rate{Messages: 0.25}}}
	}
	all := func() []admin.Subscription {
		return []admin.Subscription{sub("later", "max-age", "26h0m0s", ago(time.Hour)), sub("never", "", "", ago(50*time.Hour)),
			sub("soon", "max-bytes", "9m0s", nil),
			sub("full", "max-messages", "0s", ago(30*time.Hour)), {Name: "unknown"}}
	}
	shown := func(text string) (names []string) {
		for _, line := range strings.Split(strings.TrimSpace(text), "\n")[1:] {
			names = append(names, strings.Fields(line)[0])
		}
		return names
	}
	var b strings.Builder
	printRisk(&b, atRisk(all()), math.MaxInt)
	if got := strings.Join(shown(b.String()), " "); got != "full soon later" || !strings.Contains(b.String(), "in 9m ") ||
		!strings.Contains(b.String(), "1,235") || !strings.Contains(b.String(), "0.25") {
		t.Errorf("%s\n%s", got, b.String())
	}
	b.Reset()
	printIdle(&b, idle(all(), 24*time.Hour, now), math.MaxInt)
	if got := strings.Join(shown(b.String()), " "); got != "never full" {
		t.Errorf("%s\n%s", got, b.String())
	}
}

func TestForecastSaysWhenTheLimitIsReached(t *testing.T) {
	for _, test := range []struct {
		reason, timeToLimit string
		messages            uint64
		want                string
	}{
		{"no-consumer", "382h1m31s", 10, "max-messages, reached in 15d 22h at the current rates"},
		{"dropping", "0s", 1500, "max-messages, reached recently"},
		{"dropping", "0s", 2000, "max-messages, reached now"},
		{"rejecting", "0s", 1900, "max-messages, reached now"},
	} {
		s := admin.Subscription{Messages: test.messages, Limits: model.Limits{MaxMessages: 2000},
			BlockedReasons: []admin.BlockedReason{{Reason: test.reason}},
			Forecast:       &admin.Forecast{Limit: "max-messages", TimeToLimit: test.timeToLimit}}
		if got := forecastText(&s); got != test.want {
			t.Errorf("%s with %d messages: got %q, want %q", test.reason, test.messages, got, test.want)
		}
	}
}
