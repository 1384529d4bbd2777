package model

import (
	"slices"
	"strings"
	"testing"
	"time"
)

func TestResolve(t *testing.T) {
	hour := uint64(time.Hour / time.Millisecond)
	policy := &Policy{
		Default: Rule{Defaults: Limits{MaxMessages: 5000}, Caps: Limits{MaxMessages: 20_000, MaxAgeMS: hour}},
		Rules: []Rule{
			{Pattern: "orders/#", AllowReject: true, Caps: Limits{MaxMessages: Unlimited, MaxInFlight: Unlimited}},
			{Pattern: "audit", Defaults: Limits{MaxMessages: Unlimited, Overflow: OverflowReject}, Caps: Limits{MaxMessages: Unlimited}},
			{Pattern: "tiny", Caps: Limits{MaxMessages: 10}},
			{Pattern: "jobs", Defaults: Limits{MaxDeliveries: 5, AckTimeoutMS: hour}, Caps: Limits{AckTimeoutMS: 3 * hour, ExpiresAfterMS: 2 * hour}},
		},
	}
	builtin := func(change func(*Limits)) Limits {
		l := Limits{MaxMessages: 5000, MaxBytes: Unlimited, MaxAgeMS: hour, MaxInFlight: 1000, Overflow: OverflowDropOldest,
			MaxDeliveries: Unlimited, AckTimeoutMS: Unlimited, ExpiresAfterMS: Unlimited, RedeliveryDelayMS: 10, MaxRedeliveryDelayMS: 5000,
			MaxActiveConsumers: Unlimited, KeepDroppedMS: 4 * dayMS, KeepDroppedBytes: 128 << 20, LastValue: Off, PriorityDelivery: Off}
		change(&l)
		return l
	}
	for _, c := range []struct {
		name, address string
		asked         Limits
		want          Limits
		adjusted      string // space-separated names
	}{
		{"nothing requested", "x", Limits{}, builtin(func(*Limits) {}), ""},
		{"in flight is independent of max-messages", "x", Limits{MaxMessages: 1}, builtin(func(l *Limits) { l.MaxMessages = 1 }), ""},
		{"in flight as requested", "x", Limits{MaxMessages: 100, MaxInFlight: 100},
			builtin(func(l *Limits) { l.MaxMessages, l.MaxInFlight = 100, 100 }), ""},
		{"above the caps", "x", Limits{MaxMessages: 20_001, MaxBytes: 1 << 50, MaxAgeMS: 2 * hour, MaxInFlight: 1 << 40},
			builtin(func(l *Limits) { l.MaxMessages, l.MaxBytes, l.MaxInFlight = 20_000, 1<<50, 10_000 }), "max-messages max-age max-in-flight"},
		{"unlimited is above any cap", "x", Limits{MaxMessages: Unlimited}, builtin(func(l *Limits) { l.MaxMessages = 20_000 }), "max-messages"},
		{"unlimited if the policy allows it", "orders/eu/1", Limits{MaxMessages: Unlimited, Overflow: OverflowReject},
			builtin(func(l *Limits) { l.MaxMessages, l.Overflow = Unlimited, OverflowReject }), ""},
		{"in flight is always bounded", "orders", Limits{MaxInFlight: Unlimited},
			builtin(func(l *Limits) { l.MaxInFlight = maxInFlight }), "max-in-flight"},
		{"reject needs permission", "x", Limits{Overflow: OverflowReject}, builtin(func(*Limits) {}), "overflow"},
		{"reject by default", "audit", Limits{}, builtin(func(l *Limits) { l.MaxMessages, l.Overflow = Unlimited, OverflowReject }), ""},
		{"reject where it is the default", "audit", Limits{MaxMessages: 7, Overflow: OverflowReject},
			builtin(func(l *Limits) { l.MaxMessages, l.Overflow = 7, OverflowReject }), ""},
		{"a default above the cap is lowered silently", "tiny", Limits{}, builtin(func(l *Limits) { l.MaxMessages = 10 }), ""},
		{"delivery limits by default", "jobs", Limits{}, builtin(func(l *Limits) {
			l.MaxDeliveries, l.AckTimeoutMS, l.ExpiresAfterMS = 5, hour, 2*hour
			l.RedeliveryDelayMS, l.MaxRedeliveryDelayMS, l.fastFirstRetry = 1000, 60_000, true
		}), ""},
		{"delivery limits as requested", "jobs", Limits{MaxDeliveries: Unlimited, AckTimeoutMS: 4 * hour, ExpiresAfterMS: Unlimited},
			builtin(func(l *Limits) { l.AckTimeoutMS, l.ExpiresAfterMS = 3*hour, 2*hour }), "ack-timeout expires-after"},
	} {
		t.Run(c.name, func(t *testing.T) {
			got, adjusted := (policy).Resolve(c.address, c.asked)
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

// A cluster below feature level 3 must resolve limits exactly as release 0.1.0 does.
func TestG12BuiltinSizesAreThoseOfTheFirstRelease(t *testing.T) {
	p := new(Policy).WithBuiltinSizes()
	got, _ := p.Resolve("x", Limits{})
	if got != (Limits{MaxMessages: 100_000, MaxBytes: 1 << 30, MaxAgeMS: 7 * dayMS, MaxInFlight: 1000, Overflow: OverflowDropOldest,
		MaxDeliveries: Unlimited, AckTimeoutMS: Unlimited, ExpiresAfterMS: Unlimited, RedeliveryDelayMS: 10, MaxRedeliveryDelayMS: 5000,
		MaxActiveConsumers: Unlimited, KeepDroppedMS: dayMS, KeepDroppedBytes: 128 << 20, LastValue: Off, PriorityDelivery: Off}) {
		t.Errorf("%+v", got)
	}
	got, _ = p.Resolve("x", Limits{MaxMessages: Unlimited, MaxBytes: Unlimited, MaxAgeMS: Unlimited})
	if got.MaxMessages == Unlimited || got.MaxBytes == Unlimited {
		t.Errorf("got %+v, want max-messages and max-bytes bounded", got)
	}
}

func TestG18MaxAgeHasNoBuiltInCap(t *testing.T) {
	for requested, want := range map[uint64]time.Duration{
		365 * dayMS:   365 * 24 * time.Hour,
		1 << 62:       maxDuration, // would overflow a time.Duration
		Unlimited - 1: maxDuration,
		Unlimited:     0,
	} {
		got, adjusted := (&Policy{}).Resolve("audit", Limits{MaxAgeMS: requested})
		if got.MaxAgeMS != requested || got.MaxAge() != want || adjusted != nil {
			t.Errorf("a request for %d ms got %d ms (%v) and %v, want it granted as %v", requested, got.MaxAgeMS, got.MaxAge(), adjusted, want)
		}
	}
}

func TestG18RefusalsAndLoweredRequestsNameThePolicyField(t *testing.T) {
	p := &Policy{Default: Rule{Caps: Limits{MaxMessages: 10, MaxAgeMS: dayMS, MaxInFlight: Unlimited}}}
	for requested, remedy := range map[Limits]string{
		{MaxAgeMS: 2 * dayMS}:    "raise max-age in the policy",
		{MaxMessages: Unlimited}: "raise max-messages in the policy",
		{MaxInFlight: Unlimited}: "no policy can raise this cap",
	} {
		granted, refusals := p.Resolve("audit", requested)
		if len(refusals) != 1 || !strings.Contains(refusals[0].String(), remedy) {
			t.Errorf("got the refusals %v, want one with %q", refusals, remedy)
		}
		if lowered := LoweredRequests(requested, granted); len(lowered) != 1 || !strings.Contains(lowered[0].String(), remedy) {
			t.Errorf("got the lowered requests %v, want one with %q", lowered, remedy)
		}
	}
}

func TestG06QueuesHoldWork(t *testing.T) {
	p := &Policy{Rules: []Rule{
		{Pattern: "jobs", DeadLetterAddress: "failed"},
		{Pattern: "failed", Defaults: Limits{MaxMessages: 10}},
		{Pattern: "lossy", Defaults: Limits{Overflow: OverflowDropOldest, MaxAgeMS: 7 * dayMS}},
		{Pattern: "capped", Caps: Limits{MaxAgeMS: 90 * dayMS}},
	}}
	p.Prepare()
	for address, want := range map[string]Limits{
		"jobs":   {Overflow: OverflowReject, MaxAgeMS: Unlimited},
		"failed": {Overflow: OverflowDropOldest, MaxAgeMS: Unlimited},
		"lossy":  {Overflow: OverflowDropOldest, MaxAgeMS: 7 * dayMS},
		"capped": {Overflow: OverflowReject, MaxAgeMS: 90 * dayMS},
	} {
		if got, _ := p.ResolveQueue(address, Limits{}); got.Overflow != want.Overflow || got.MaxAgeMS != want.MaxAgeMS {
			t.Errorf("%s: got %v and max-age %v, want %v and %v", address, got.Overflow, got.MaxAge(), want.Overflow, want.MaxAge())
		}
	}
}

func TestG16LimitedAttemptsOutlastAShortOutage(t *testing.T) {
	const spread = "10ms 1s 2s 4s 1m0s"
	for name, test := range map[string]struct {
		rule      Rule
		requested Limits
		want      string
	}{
		"no limit":        {want: "10ms 20ms 40ms 80ms 5s"},
		"requested limit": {requested: Limits{MaxDeliveries: 5}, want: spread},
		"default limit":   {rule: Rule{Defaults: Limits{MaxDeliveries: 5}}, want: spread},
		"cap":             {rule: Rule{Caps: Limits{MaxDeliveries: 5}}, want: spread},
		"requested delay": {requested: Limits{MaxDeliveries: 5, RedeliveryDelayMS: 1000}, want: "1s 2s 4s 8s 1m0s"},
		"default delay":   {rule: Rule{Defaults: Limits{MaxDeliveries: 5, RedeliveryDelayMS: 10}}, want: "10ms 20ms 40ms 80ms 1m0s"},
		"short maximum":   {requested: Limits{MaxDeliveries: 5, MaxRedeliveryDelayMS: 50}, want: "10ms 50ms 50ms 50ms 50ms"},
		"no delay":        {requested: Limits{MaxDeliveries: 5, RedeliveryDelayMS: Unlimited}, want: "0s 0s 0s 0s 0s"},
	} {
		effective, _ := (&Policy{Default: test.rule}).Resolve("jobs", test.requested)
		stored, err := DecodeLimits(effective.Enforced().Encode())
		if err != nil {
			t.Fatal(err)
		}
		var delays []string
		for _, failures := range []uint32{1, 2, 3, 4, 20} {
			delays = append(delays, stored.RedeliveryDelay(failures).String())
		}
		if got := strings.Join(delays, " "); got != test.want {
			t.Errorf("%s: the delays are %s, want %s", name, got, test.want)
		}
	}
}

func TestLoweredByLeavesOutLimitsThatOnlyAffectTiming(t *testing.T) {
	next := Limits{MaxDeliveries: 5, MaxInFlight: 1, MaxActiveConsumers: 1, RedeliveryDelayMS: 1, MaxRedeliveryDelayMS: 1}
	if got, want := (Limits{}).LoweredBy(next), "max-deliveries from none to 5"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestG18DefaultRaisesTheBuiltInCap(t *testing.T) {
	const many = 50_000_000
	p := &Policy{Rules: []Rule{
		{Pattern: "audit", Defaults: Limits{MaxMessages: many}},
		{Pattern: "ledger", Defaults: Limits{MaxMessages: Unlimited}},
	}}
	p.Prepare()
	p = p.WithBuiltinSizes()
	for address, want := range map[string]uint64{"audit": many, "ledger": Unlimited, "audit,news": many, "news": 100_000} {
		if got, _ := p.Resolve(address, Limits{}); got.MaxMessages != want {
			t.Errorf("%s: got the max-messages %d, want %d", address, got.MaxMessages, want)
		}
	}
	for address, want := range map[string]uint64{"audit": many, "news": 10_000_000} {
		if got, adjusted := p.Resolve(address, Limits{MaxMessages: 2 * many}); got.MaxMessages != want || len(adjusted) != 1 {
			t.Errorf("%s: a request for twice the default got %d and %v, want %d and an adjustment", address, got.MaxMessages, adjusted, want)
		}
	}
	if lowered := p.LoweredDefaults(); lowered != nil {
		t.Errorf("got the warnings %q, want none", lowered)
	}
}

func TestG18DefaultAboveACapIsRefusedOrReported(t *testing.T) {
	year, month := Limits{MaxAgeMS: 365 * dayMS}, Limits{MaxAgeMS: 30 * dayMS}
	sameRule := &Policy{Rules: []Rule{{Pattern: "audit", Defaults: year, Caps: month}}}
	if err := sameRule.Check(); err == nil || !strings.Contains(err.Error(), "default-max-age: 365d exceeds the cap max-age: 30d") {
		t.Errorf("got %v, want a refusal that names both fields", err)
	}
	for want, p := range map[string]*Policy{
		"logs: default-max-age 365d is lowered to 30d":  {Default: Rule{Defaults: year}, Rules: []Rule{{Pattern: "logs", Caps: month}}},
		"audit: default-max-age 365d is lowered to 30d": {Default: Rule{Caps: month}, Rules: []Rule{{Pattern: "audit", Defaults: year}}},
		"default: default-max-in-flight none is lowered to 1000000": {
			Default: Rule{Defaults: Limits{MaxInFlight: Unlimited}}, Rules: []Rule{{Pattern: "jobs"}},
		},
	} {
		if got := p.LoweredDefaults(); p.Check() != nil || len(got) != 1 || !strings.HasPrefix(got[0], want) {
			t.Errorf("got %q and %v, want only the warning %q", got, p.Check(), want)
		}
	}
}
