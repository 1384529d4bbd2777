package meta

import (
	"bytes"
	"reflect"
	"testing"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

var (
	someIdentity = rpc.Identity{Owner: "anna", Name: "n", ContainerId: "c", LinkName: "l"}
	someTerminus = rpc.Terminus{Durable: 2, ExpiryPolicy: "never", Timeout: 7, Capabilities: []string{"topic", "x"}}
	someLimits   = model.Limits{MaxMessages: 1, MaxBytes: model.Unlimited, MaxAgeMS: 3, MaxInFlight: 4, Overflow: model.OverflowReject}
	laterLimits  = model.Limits{MaxMessages: 1, MaxDeliveries: 5, AckTimeoutMS: model.Unlimited, ExpiresAfterMS: 7}
	someHolder   = routerID{"router", 1 << 40}
	allOps       = []op{
		&seed{policy: []byte("{}"), slots: spreadSlots(7)},
		&setPolicy{policy: []byte("{}")},
		&register{someHolder}, &lost{someHolder}, &forget{someHolder},
		&isolated{holder: someHolder, period: 3, counts: []rpc.AddressCount{{Address: "a", Messages: 1}, {Address: "b", Messages: 1 << 50}}, other: 4, epoch: 5, incomplete: true},
		&heard{1 << 40, rpc.PartitionLoss{AtMost: 2, Unknown: 3}},
		&create{identity: someIdentity, address: "a/b", terminus: someTerminus, operator: someLimits, client: model.Limits{}, limits: someLimits, by: "link", replaces: 77},
		&capture{1, 2}, &activate{3}, &attach{id: 4, holder: someHolder, terminus: someTerminus}, &attach{id: 4, holder: someHolder, keeps: true},
		&leave{id: 5, gen: 6, event: sessionEnded}, &setLimits{id: 7, operator: someLimits, limits: someLimits},
		&create{identity: someIdentity, address: "a", operator: someLimits, limits: laterLimits, by: "link"}, &setLimits{id: 7, client: laterLimits, limits: someLimits},
		&setPolicy{policy: []byte("{}"), based: true, base: "12ab"}, &adapt{15, laterLimits},
		&create{identity: someIdentity, address: "a", selector: "x = 1", by: "link"},
		&create{identity: queueIdentity("a"), address: "a", operator: laterLimits, limits: someLimits, by: "policy"},
		&limitsKept{8, 9}, &expire{10}, &remove{id: 11, gen: 12, reason: "because"}, &uncapture{13}, &deleteSub{14},
		&markRetiring{9}, &shelve{id: 11, gen: 12, reason: "because", keep: 600_000}, &replace{id: 3, keep: 5}, &unshelve{id: 4, identity: someIdentity}, &discard{id: 5, early: "why"},
	}
)

func encode(ops ...op) []byte {
	b := beginCommand(nil)
	for _, o := range ops {
		b = appendOp(b, o)
	}
	return b
}

func TestCommandsComeBackAsTheyWere(t *testing.T) {
	kinds := map[opKind]bool{}
	for _, o := range allOps {
		kinds[o.kind()] = true
	}
	more := map[opKind]opKind{kindCreateMore: kindCreate, kindLimitsMore: kindLimits, kindCreateSome: kindCreate} // what they are while they say nothing more
	for k := opKind(0); k < 255; k++ {
		if o := newOp(k); (o != nil) != kinds[k] || (o != nil && o.kind() != k && o.kind() != more[k]) {
			t.Errorf("operation %d: not in this test, or not what it says", k)
		}
	}
	got, err := parseCommand(encode(allOps...))
	if err != nil {
		t.Fatal(err)
	}
	if !reflect.DeepEqual(got, allOps) {
		for i := range got {
			if !reflect.DeepEqual(got[i], allOps[i]) {
				t.Errorf("%T: %+v, want %+v", got[i], got[i], allOps[i])
			}
		}
	}
	for i := range encode(allOps...) {
		if _, err := parseCommand(encode(allOps...)[:i]); err == nil && i > 1 && !endsAnOp(i) {
			t.Errorf("the first %d bytes are taken for a command", i)
		}
	}
}

// endsAnOp says whether the command of all operations may be cut off there.
func endsAnOp(at int) bool {
	for n := range allOps {
		if len(encode(allOps[:n]...)) == at {
			return true
		}
	}
	return false
}

func FuzzCommand(f *testing.F) {
	for _, o := range allOps {
		f.Add(encode(o))
	}
	f.Add(encode(allOps...))
	f.Fuzz(func(t *testing.T, b []byte) {
		ops, err := parseCommand(b)
		if err != nil {
			return
		}
		again, err := parseCommand(encode(ops...))
		if err != nil || !reflect.DeepEqual(ops, again) {
			t.Fatalf("%+v came back as %+v (%v)", ops, again, err)
		}
		// Whatever it says, the state stays sound.
		l := newLog(t)
		l.active("orders", "a")
		l.index++
		l.m.apply(l.state, l.index, l.time, nil, b)
		if err := l.m.checkInvariants(); err != nil {
			t.Fatal(err)
		}
		if got, want := dump(t, l.restored()), dump(t, l.m); got != want {
			t.Fatalf("restored:\n%s\nwant:\n%s", got, want)
		}
	})
}

func FuzzRecords(f *testing.F) {
	s := &Subscription{ID: 1, Identity: someIdentity, Address: "a", Selector: "x = 1", Terminus: someTerminus, OperatorLimits: someLimits, ClientLimits: laterLimits, Limits: someLimits, LimitsVersion: 2,
		ShardLimitsVersion: 1, State: Active, HasInterest: true, Epoch: 3, ActivatedIndex: 4, Gen: 5, LinkRouter: someHolder, DetachedAt: -1, DetachEvent: routerLost, CreatedAt: 6,
		Retiring: true, CreatedBy: "link", Replaces: 7, Reason: "why", Losses: []routerLoss{{someHolder, true, 3}, {routerID{"x", 1}, false, 0}}, AckedLoss: rpc.PartitionLoss{AtMost: 3, Unknown: 1}, Deletion: deletion{1, 1 << 50}}
	r := &Router{Name: "r", Boot: 1, Registered: 2, Lost: 3, Seen: 4, Periods: 5, Messages: 6}
	c := &Capture{Address: "a", Count: 1, Appeared: 2}
	h := header{seeded: true, epoch: 2, isolated: 3, reports: 4}
	slots := spreadSlots(3)
	for i, b := range [][]byte{s.append(nil), r.append(nil), c.append(nil), h.append(nil), slots.append(nil), appendPolicy(nil, []byte("{}"))} {
		f.Add(byte(i), b)
	}
	f.Add(byte(2), (&Capture{Count: 2, Appeared: 2, Kept: 1, KeptSince: 3}).append(nil))
	f.Add(byte(2), []byte{recordVersion, captureKept, 1, 2, 0, 3}) // kept since 3, by nobody
	f.Fuzz(func(t *testing.T, kind byte, b []byte) {
		again := func(got any, err error, encoded []byte, parse func([]byte) (any, error)) {
			if err != nil {
				return
			}
			back, err := parse(encoded)
			if err != nil || !reflect.DeepEqual(got, back) {
				t.Fatalf("%+v came back as %+v (%v)", got, back, err)
			}
		}
		switch kind % 6 {
		case 0:
			v, err := parseSubscription(b)
			if err == nil {
				again(v, err, v.append(nil), func(b []byte) (any, error) { return parseSubscription(b) })
			}
		case 1:
			v, err := parseRouter("r", 1, b)
			if err == nil {
				again(v, err, v.append(nil), func(b []byte) (any, error) { return parseRouter("r", 1, b) })
			}
		case 2:
			v, err := parseCapture("a", b)
			if err == nil {
				again(v, err, v.append(nil), func(b []byte) (any, error) { return parseCapture("a", b) })
			}
		case 3:
			v, err := parseHeader(b)
			again(v, err, v.append(nil), func(b []byte) (any, error) { return parseHeader(b) })
		case 4:
			v, err := parseSlots(b)
			again(v, err, v.append(nil), func(b []byte) (any, error) { return parseSlots(b) })
		case 5:
			v, err := parsePolicy(b)
			again(v, err, appendPolicy(nil, v), func(b []byte) (any, error) { return parsePolicy(b) })
		}
	})
}

func TestRecordsOfANewerVersionAreRefused(t *testing.T) {
	c := &Capture{Count: 1}
	b := c.append(nil)
	newer := bytes.Clone(b)
	newer[0]++
	if _, err := parseCapture("a", newer); err == nil {
		t.Error("a newer version is taken for this one")
	}
	feature := bytes.Clone(b)
	feature[1] = 1
	if _, err := parseCapture("a", feature); err == nil {
		t.Error("an unknown feature is left out")
	}
	if _, err := parseCapture("a", append(b, 0)); err == nil {
		t.Error("bytes are left over")
	}
	if k, ok := ParseMetaKey(AppendCaptureKey(nil, "a/b")); !ok || k.Text != "a/b" {
		t.Errorf("%+v", k)
	}
}
