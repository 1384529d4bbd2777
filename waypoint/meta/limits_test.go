package meta

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

func TestResolve(t *testing.T) {
	hour := uint64(time.Hour / time.Millisecond)
	policy := &rpc.Policy{
		Default: rpc.AddressPolicy{Defaults: rpc.Limits{MaxMessages: 5000}, Caps: rpc.Limits{MaxMessages: 20_000, MaxAgeMS: hour}},
		Addresses: []rpc.AddressPolicy{
			{Pattern: "orders/#", AllowReject: true, Caps: rpc.Limits{MaxMessages: rpc.Unlimited, MaxInFlight: rpc.Unlimited}},
			{Pattern: "audit", Defaults: rpc.Limits{MaxMessages: rpc.Unlimited, Overflow: rpc.OverflowReject}, Caps: rpc.Limits{MaxMessages: rpc.Unlimited}},
			{Pattern: "tiny", Caps: rpc.Limits{MaxMessages: 10}},
			{Pattern: "jobs", Defaults: rpc.Limits{MaxDeliveries: 5, AckTimeoutMS: hour}, Caps: rpc.Limits{AckTimeoutMS: 3 * hour, ExpiresAfterMS: 2 * hour}},
		},
	}
	builtin := func(change func(*rpc.Limits)) rpc.Limits {
		l := rpc.Limits{MaxMessages: 5000, MaxBytes: 1 << 30, MaxAgeMS: hour, MaxInFlight: 1000, Overflow: rpc.OverflowDropOldest,
			MaxDeliveries: rpc.Unlimited, AckTimeoutMS: rpc.Unlimited, ExpiresAfterMS: rpc.Unlimited}
		change(&l)
		return l
	}
	for _, c := range []struct {
		name, address string
		asked         rpc.Limits
		want          rpc.Limits
		adjusted      string // the limits, with a space between
	}{
		{"nothing asked", "x", rpc.Limits{}, builtin(func(*rpc.Limits) {}), ""},
		{"in flight follows half of max-messages", "x", rpc.Limits{MaxMessages: 100},
			builtin(func(l *rpc.Limits) { l.MaxMessages, l.MaxInFlight = 100, 50 }), ""},
		{"one message, one in flight", "x", rpc.Limits{MaxMessages: 1},
			builtin(func(l *rpc.Limits) { l.MaxMessages, l.MaxInFlight = 1, 1 }), ""},
		{"in flight as asked", "x", rpc.Limits{MaxMessages: 100, MaxInFlight: 100},
			builtin(func(l *rpc.Limits) { l.MaxMessages, l.MaxInFlight = 100, 100 }), ""},
		{"above the caps", "x", rpc.Limits{MaxMessages: 20_001, MaxBytes: 1 << 50, MaxAgeMS: 2 * hour, MaxInFlight: 1 << 40},
			builtin(func(l *rpc.Limits) { l.MaxMessages, l.MaxBytes, l.MaxInFlight = 20_000, 100<<30, 10_000 }), "max-messages max-bytes max-age max-in-flight"},
		{"unlimited is above any cap", "x", rpc.Limits{MaxMessages: rpc.Unlimited}, builtin(func(l *rpc.Limits) { l.MaxMessages = 20_000 }), "max-messages"},
		{"unlimited where the operator says so", "orders/eu/1", rpc.Limits{MaxMessages: rpc.Unlimited, Overflow: rpc.OverflowReject},
			builtin(func(l *rpc.Limits) { l.MaxMessages, l.Overflow = rpc.Unlimited, rpc.OverflowReject }), ""},
		{"in flight is bounded in any case", "orders", rpc.Limits{MaxInFlight: rpc.Unlimited},
			builtin(func(l *rpc.Limits) { l.MaxInFlight = mostInFlight }), "max-in-flight"},
		{"reject is not for everybody", "x", rpc.Limits{Overflow: rpc.OverflowReject}, builtin(func(*rpc.Limits) {}), "overflow"},
		{"reject by default", "audit", rpc.Limits{}, builtin(func(l *rpc.Limits) { l.MaxMessages, l.Overflow = rpc.Unlimited, rpc.OverflowReject }), ""},
		{"reject where it is the default", "audit", rpc.Limits{MaxMessages: 7, Overflow: rpc.OverflowReject},
			builtin(func(l *rpc.Limits) { l.MaxMessages, l.MaxInFlight, l.Overflow = 7, 3, rpc.OverflowReject }), ""},
		{"a default above the cap is the cap, and nobody's fault", "tiny", rpc.Limits{}, builtin(func(l *rpc.Limits) { l.MaxMessages, l.MaxInFlight = 10, 5 }), ""},
		{"what becomes of deliveries, by default", "jobs", rpc.Limits{}, builtin(func(l *rpc.Limits) { l.MaxDeliveries, l.AckTimeoutMS, l.ExpiresAfterMS = 5, hour, 2*hour }), ""},
		{"... and as asked", "jobs", rpc.Limits{MaxDeliveries: rpc.Unlimited, AckTimeoutMS: 4 * hour, ExpiresAfterMS: rpc.Unlimited},
			builtin(func(l *rpc.Limits) { l.AckTimeoutMS, l.ExpiresAfterMS = 3*hour, 2*hour }), "ack-timeout expires-after"},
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
	got, _ := Resolve(&rpc.Policy{}, "x", rpc.Limits{})
	if got != (rpc.Limits{MaxMessages: 100_000, MaxBytes: 1 << 30, MaxAgeMS: days(7), MaxInFlight: 1000, Overflow: rpc.OverflowDropOldest,
		MaxDeliveries: rpc.Unlimited, AckTimeoutMS: rpc.Unlimited, ExpiresAfterMS: rpc.Unlimited}) {
		t.Errorf("%+v", got)
	}
	got, _ = Resolve(&rpc.Policy{}, "x", rpc.Limits{MaxMessages: rpc.Unlimited, MaxBytes: rpc.Unlimited, MaxAgeMS: rpc.Unlimited})
	if got.MaxMessages == rpc.Unlimited || got.MaxBytes == rpc.Unlimited || got.MaxAgeMS == rpc.Unlimited {
		t.Errorf("unlimited without the operator's word: %+v", got)
	}
}

func TestAnErrorNamesTheCap(t *testing.T) {
	policy := &rpc.Policy{Addresses: []rpc.AddressPolicy{{Pattern: "a/*", Caps: rpc.Limits{MaxMessages: 10, MaxBytes: 1 << 30, MaxAgeMS: 60_000}}}}
	_, adjusted := Resolve(policy, "a/b", rpc.Limits{MaxMessages: 11, MaxBytes: 2 << 30, MaxAgeMS: rpc.Unlimited, Overflow: rpc.OverflowReject})
	err := overCap(adjusted)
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
	one := rpc.AddressPolicy{Pattern: "a", Isolated: rpc.IsolatedRefuse, Caps: rpc.Limits{MaxBytes: 1}}
	other := rpc.AddressPolicy{Pattern: "a", Caps: rpc.Limits{MaxBytes: 2}, Defaults: rpc.Limits{MaxAgeMS: 1}}
	for _, c := range []struct {
		name string
		a, b rpc.Policy
		want []string
	}{
		{"same", rpc.Policy{Addresses: []rpc.AddressPolicy{one}}, rpc.Policy{Addresses: []rpc.AddressPolicy{one}}, nil},
		{"keys", rpc.Policy{Addresses: []rpc.AddressPolicy{one}}, rpc.Policy{Addresses: []rpc.AddressPolicy{other}},
			[]string{`"a" max-bytes`, `"a" default-max-age`, `"a" isolated`}},
		{"patterns", rpc.Policy{Addresses: []rpc.AddressPolicy{{Pattern: "x"}}}, rpc.Policy{Addresses: []rpc.AddressPolicy{{Pattern: "y"}}},
			[]string{`"x" is only here`, `"y" is only in the cluster`}},
		{"order means nothing", rpc.Policy{Addresses: []rpc.AddressPolicy{{Pattern: "x"}, {Pattern: "y"}}}, rpc.Policy{Addresses: []rpc.AddressPolicy{{Pattern: "y"}, {Pattern: "x"}}},
			nil},
		{"default", rpc.Policy{Default: rpc.AddressPolicy{Unrouted: rpc.UnroutedRelease}}, rpc.Policy{}, []string{"default unrouted"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			if got := policyDifferences(&c.a, &c.b); !slices.Equal(got, c.want) {
				t.Errorf("got %q, want %q", got, c.want)
			}
		})
	}
}

func TestAReportIsBounded(t *testing.T) {
	counts := []rpc.AddressCount{{Address: strings.Repeat("x", maxText+1), Messages: 7}}
	for i := range 1000 {
		counts = append(counts, rpc.AddressCount{Address: strings.Repeat("y", 1000), Messages: uint64(i)})
	}
	other := uint64(1)
	kept := boundReport(counts, &other)
	sum, bytes := other, 0
	for _, c := range kept {
		sum += c.Messages
		bytes += len(c.Address)
	}
	if sum != 1+7+999*1000/2 || bytes > maxReported || len(kept) < 100 || kept[0].Messages != 999 {
		t.Errorf("%d messages in all, %d addresses of %d bytes, the first with %d", sum, len(kept), bytes, kept[0].Messages)
	}
}
