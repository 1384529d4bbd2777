package model

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"reflect"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// fill sets every member of a struct to a distinct valid value.
func fill(v reflect.Value, next *uint64) {
	for _, f := range v.Fields() {
		switch f.Kind() {
		case reflect.Struct:
			fill(f, next)
		case reflect.Uint64:
			*next++
			f.SetUint(*next)
		case reflect.Uint8:
			f.SetUint(uint64(OverflowSuspend))
		case reflect.Bool:
			if f.CanSet() { // a policy cannot set Limits.fastFirstRetry
				f.SetBool(true)
			}
		case reflect.String:
			f.SetString("x")
		}
	}
}

// fullPolicy sets every member of Rule and UserRule, so that a member missing from a field table fails a round trip.
func fullPolicy() *Policy {
	p := &Policy{Rules: make([]Rule, 1), Users: make([]UserRule, 1)}
	var n uint64
	for _, v := range []any{&p.Rules[0], &p.Default, &p.Users[0], &p.DefaultUser} {
		fill(reflect.ValueOf(v).Elem(), &n)
	}
	for _, r := range []*Rule{&p.Rules[0], &p.Default} {
		r.Pattern = "x.#"               // one that may set namespace-depth
		r.Caps.Overflow = OverflowUnset // there is no such field
		for _, f := range limitFields {
			if f.Unit == Switch {
				*f.At(&r.Defaults), *f.At(&r.Caps) = On, 0
			}
		}
		for _, f := range fields {
			if f.Values != nil {
				_ = f.Set(r, f.Values[0])
			}
		}
	}
	return p
}

func TestPolicySurvivesEncodingAndLookupsDoNotAllocate(t *testing.T) {
	for _, want := range []*Policy{{}, fullPolicy()} {
		got, err := DecodePolicy(append(want.Encode(), 0xf8, 0x7f, 1)) // with an unknown field
		if want.Prepare(); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v, %v, want %+v", got, err, want)
		}
		if n := testing.AllocsPerRun(100, func() { want.For("orders/x/y") }); n != 0 {
			t.Errorf("For: got %v allocations, want 0", n)
		}
	}
}

func TestDecodePolicyValidates(t *testing.T) {
	invalid := [][]byte{nil, {0x0a}, {0x0a, 5}}
	for _, p := range []*Policy{
		{Default: Rule{Isolated: "x"}}, {Default: Rule{Unrouted: "x"}}, {Default: Rule{Deduplicate: "x"}},
		{Default: Rule{Defaults: Limits{Overflow: 9}}}, {Rules: []Rule{{}}}, {Rules: []Rule{{Pattern: "#/a"}}},
	} {
		invalid = append(invalid, p.Encode())
	}
	for _, b := range invalid {
		if _, err := DecodePolicy(b); err == nil {
			t.Errorf("DecodePolicy(%q) succeeded", b)
		}
	}
}

func TestLimitsKeepTheirStoredEncoding(t *testing.T) {
	want := fullPolicy().Default.Defaults
	if got, err := DecodeLimits(want.Encode()); err != nil || got != want {
		t.Errorf("got %+v, %v, want %+v", got, err, want)
	}
	// The field numbers are a stored format.
	l := Limits{MaxMessages: 1, MaxBytes: 2, MaxAgeMS: 3, MaxInFlight: 4, MaxDeliveries: 6, AckTimeoutMS: 7, ExpiresAfterMS: 8, Overflow: 2}
	if got, want := hex.EncodeToString(l.Encode()), "08011002180320043006380740082802"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
	if _, err := DecodeLimits(Limits{Overflow: 9}.Encode()); err == nil {
		t.Error("an unknown overflow was accepted")
	}
}

func FuzzDecodePolicy(f *testing.F) {
	f.Add(fullPolicy().Encode())
	f.Add(fullPolicy().Default.Defaults.Encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		testenv.LimitCost(t, len(b))
		_, _ = DecodeLimits(b)
		if p, err := DecodePolicy(b); err == nil {
			if again, err := DecodePolicy(p.Encode()); err != nil || !bytes.Equal(again.Encode(), p.Encode()) {
				t.Errorf("%q does not survive a round trip: %v", b, err)
			}
		}
	})
}

func TestOnlyValidLimitsRoundTripThroughJSON(t *testing.T) {
	l := Limits{MaxMessages: 5, MaxBytes: Unlimited, MaxAgeMS: 2 * dayMS, AckTimeoutMS: Unlimited, Overflow: OverflowReject}
	const want = `{"maxMessages":5,"maxBytes":-1,"maxAge":"2d","ackTimeout":"none","overflow":"reject"}`
	if got, err := json.Marshal(l); err != nil || string(got) != want {
		t.Errorf("got %s, %v, want %s", got, err, want)
	}
	for _, l := range []Limits{l, {}, fullPolicy().Default.Defaults} {
		var got Limits
		data, _ := json.Marshal(l)
		if err := json.Unmarshal(data, &got); err != nil || got != l {
			t.Errorf("%s: got %+v, %v, want %+v", data, got, err, l)
		}
	}
	for _, invalid := range []string{
		`5`, `{"maxMessages":-2}`, `{"maxMessages":"5"}`, `{"maxAge":5}`, `{"maxAge":"0s"}`, `{"overflow":"x"}`,
	} {
		if err := json.Unmarshal([]byte(invalid), &l); err == nil {
			t.Errorf("%s was accepted", invalid)
		}
	}
}

func TestRedeliveryDelay(t *testing.T) {
	for _, c := range []struct {
		first, limit uint64
		failures     uint32
		want         time.Duration
	}{
		{10, 5000, 0, 0},
		{10, 5000, 1, 10 * time.Millisecond},
		{10, 5000, 4, 80 * time.Millisecond},
		{10, 5000, 1000, 5 * time.Second},
		{30_000, 5000, 2, 30 * time.Second},
		{Unlimited, 5000, 2, 0},
		{10, Unlimited, 1 << 31, maxDuration},
	} {
		if got := (Limits{RedeliveryDelayMS: c.first, MaxRedeliveryDelayMS: c.limit}).RedeliveryDelay(c.failures); got != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}
