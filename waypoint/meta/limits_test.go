package meta

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
)

func TestResolve(t *testing.T) {
	hour := uint64(time.Hour / time.Millisecond)
	policy := &model.Policy{
		Default: model.Rule{Defaults: model.Limits{MaxMessages: 5000}, Caps: model.Limits{MaxMessages: 20_000, MaxAgeMS: hour}},
		Rules: []model.Rule{
			{Pattern: "orders/#", AllowReject: true, Caps: model.Limits{MaxMessages: model.Unlimited, MaxInFlight: model.Unlimited}},
			{Pattern: "audit", Defaults: model.Limits{MaxMessages: model.Unlimited, Overflow: model.OverflowReject}, Caps: model.Limits{MaxMessages: model.Unlimited}},
			{Pattern: "tiny", Caps: model.Limits{MaxMessages: 10}},
			{Pattern: "jobs", Defaults: model.Limits{MaxDeliveries: 5, AckTimeoutMS: hour}, Caps: model.Limits{AckTimeoutMS: 3 * hour, ExpiresAfterMS: 2 * hour}},
		},
	}
	builtin := func(change func(*model.Limits)) model.Limits {
		l := model.Limits{MaxMessages: 5000, MaxBytes: 1 << 30, MaxAgeMS: hour, MaxInFlight: 1000, Overflow: model.OverflowDropOldest,
			MaxDeliveries: model.Unlimited, AckTimeoutMS: model.Unlimited, ExpiresAfterMS: model.Unlimited}
		change(&l)
		return l
	}
	for _, c := range []struct {
		name, address string
		asked         model.Limits
		want          model.Limits
		adjusted      string // the limits, with a space between
	}{
		{"nothing asked", "x", model.Limits{}, builtin(func(*model.Limits) {}), ""},
		{"in flight follows half of max-messages", "x", model.Limits{MaxMessages: 100},
			builtin(func(l *model.Limits) { l.MaxMessages, l.MaxInFlight = 100, 50 }), ""},
		{"one message, one in flight", "x", model.Limits{MaxMessages: 1},
			builtin(func(l *model.Limits) { l.MaxMessages, l.MaxInFlight = 1, 1 }), ""},
		{"in flight as asked", "x", model.Limits{MaxMessages: 100, MaxInFlight: 100},
			builtin(func(l *model.Limits) { l.MaxMessages, l.MaxInFlight = 100, 100 }), ""},
		{"above the caps", "x", model.Limits{MaxMessages: 20_001, MaxBytes: 1 << 50, MaxAgeMS: 2 * hour, MaxInFlight: 1 << 40},
			builtin(func(l *model.Limits) { l.MaxMessages, l.MaxBytes, l.MaxInFlight = 20_000, 100<<30, 10_000 }), "max-messages max-bytes max-age max-in-flight"},
		{"unlimited is above any cap", "x", model.Limits{MaxMessages: model.Unlimited}, builtin(func(l *model.Limits) { l.MaxMessages = 20_000 }), "max-messages"},
		{"unlimited where the operator says so", "orders/eu/1", model.Limits{MaxMessages: model.Unlimited, Overflow: model.OverflowReject},
			builtin(func(l *model.Limits) { l.MaxMessages, l.Overflow = model.Unlimited, model.OverflowReject }), ""},
		{"in flight is bounded in any case", "orders", model.Limits{MaxInFlight: model.Unlimited},
			builtin(func(l *model.Limits) { l.MaxInFlight = mostInFlight }), "max-in-flight"},
		{"reject is not for everybody", "x", model.Limits{Overflow: model.OverflowReject}, builtin(func(*model.Limits) {}), "overflow"},
		{"reject by default", "audit", model.Limits{}, builtin(func(l *model.Limits) { l.MaxMessages, l.Overflow = model.Unlimited, model.OverflowReject }), ""},
		{"reject where it is the default", "audit", model.Limits{MaxMessages: 7, Overflow: model.OverflowReject},
			builtin(func(l *model.Limits) { l.MaxMessages, l.MaxInFlight, l.Overflow = 7, 3, model.OverflowReject }), ""},
		{"a default above the cap is the cap, and nobody's fault", "tiny", model.Limits{}, builtin(func(l *model.Limits) { l.MaxMessages, l.MaxInFlight = 10, 5 }), ""},
		{"what becomes of deliveries, by default", "jobs", model.Limits{}, builtin(func(l *model.Limits) { l.MaxDeliveries, l.AckTimeoutMS, l.ExpiresAfterMS = 5, hour, 2*hour }), ""},
		{"... and as asked", "jobs", model.Limits{MaxDeliveries: model.Unlimited, AckTimeoutMS: 4 * hour, ExpiresAfterMS: model.Unlimited},
			builtin(func(l *model.Limits) { l.AckTimeoutMS, l.ExpiresAfterMS = 3*hour, 2*hour }), "ack-timeout expires-after"},
	} {
		t.Run(c.name, func(t *testing.T) {
			got, adjusted := Resolve(policy, c.address, c.asked)
			if got != c.want {
				t.Errorf("got  %+v\nwant %+v", got, c.want)
			}
			var names []string
			for _, a := range adjusted {
				names = append(names, a.Limit)
			}
			if !slices.Equal(names, strings.Fields(c.adjusted)) {
				t.Errorf("adjusted %v, want %v", adjusted, c.adjusted)
			}
		})
	}
}

func TestNoPolicyIsNoLicence(t *testing.T) {
	got, _ := Resolve(&model.Policy{}, "x", model.Limits{})
	if got != (model.Limits{MaxMessages: 100_000, MaxBytes: 1 << 30, MaxAgeMS: days(7), MaxInFlight: 1000, Overflow: model.OverflowDropOldest,
		MaxDeliveries: model.Unlimited, AckTimeoutMS: model.Unlimited, ExpiresAfterMS: model.Unlimited}) {
		t.Errorf("%+v", got)
	}
	got, _ = Resolve(&model.Policy{}, "x", model.Limits{MaxMessages: model.Unlimited, MaxBytes: model.Unlimited, MaxAgeMS: model.Unlimited})
	if got.MaxMessages == model.Unlimited || got.MaxBytes == model.Unlimited || got.MaxAgeMS == model.Unlimited {
		t.Errorf("unlimited without the operator's word: %+v", got)
	}
}

func TestAnErrorNamesTheCap(t *testing.T) {
	policy := &model.Policy{Rules: []model.Rule{{Pattern: "a/*", Caps: model.Limits{MaxMessages: 10, MaxBytes: 1 << 30, MaxAgeMS: 60_000}}}}
	_, adjusted := Resolve(policy, "a/b", model.Limits{MaxMessages: 11, MaxBytes: 2 << 30, MaxAgeMS: model.Unlimited, Overflow: model.OverflowReject})
	err := errOverCap(adjusted)
	if err.Condition != string(amqp.ErrCondInvalidField) || err.Info["max-messages"] != "10" {
		t.Errorf("%+v", err)
	}
	for _, want := range []string{`max-messages 11 is not allowed: the policy of "a/*" caps it at 10`, "max-bytes 2GiB is not allowed", "at 1GiB", "max-age none is not allowed", "at 1m;", "overflow reject", "does not allow reject"} {
		if !strings.Contains(err.Description, want) {
			t.Errorf("%q does not say %q", err.Description, want)
		}
	}
}

func TestPolicyDifferencesNameTheKeys(t *testing.T) {
	one := model.Rule{Pattern: "a", Isolated: model.IsolatedRefuse, Caps: model.Limits{MaxBytes: 1}}
	other := model.Rule{Pattern: "a", Caps: model.Limits{MaxBytes: 2}, Defaults: model.Limits{MaxAgeMS: 1}}
	for _, c := range []struct {
		name string
		a, b model.Policy
		want []string
	}{
		{"same", model.Policy{Rules: []model.Rule{one}}, model.Policy{Rules: []model.Rule{one}}, nil},
		{"keys", model.Policy{Rules: []model.Rule{one}}, model.Policy{Rules: []model.Rule{other}},
			[]string{`"a" max-bytes`, `"a" default-max-age`, `"a" isolated`}},
		{"patterns", model.Policy{Rules: []model.Rule{{Pattern: "x"}}}, model.Policy{Rules: []model.Rule{{Pattern: "y"}}},
			[]string{`"x" is only here`, `"y" is only in the cluster`}},
		{"order means nothing", model.Policy{Rules: []model.Rule{{Pattern: "x"}, {Pattern: "y"}}}, model.Policy{Rules: []model.Rule{{Pattern: "y"}, {Pattern: "x"}}},
			nil},
		{"default", model.Policy{Default: model.Rule{Unrouted: model.UnroutedRelease}}, model.Policy{}, []string{"default unrouted"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			if got := policyDifferences(&c.a, &c.b); !slices.Equal(got, c.want) {
				t.Errorf("got %q, want %q", got, c.want)
			}
		})
	}
}

func TestAReportIsBounded(t *testing.T) {
	counts := []*pb.AddressCount{{Address: strings.Repeat("x", maxNameBytes+1), Messages: 7}}
	for i := range 1000 {
		counts = append(counts, &pb.AddressCount{Address: strings.Repeat("y", 1000), Messages: uint64(i)})
	}
	other := uint64(1)
	kept := boundReport(counts, &other)
	sum, bytes := other, 0
	for _, c := range kept {
		sum += c.Messages
		bytes += len(c.Address)
	}
	if sum != 1+7+999*1000/2 || bytes > maxReportBytes || len(kept) < 100 || kept[0].Messages != 999 {
		t.Errorf("%d messages in all, %d addresses of %d bytes, the first with %d", sum, len(kept), bytes, kept[0].Messages)
	}
}
