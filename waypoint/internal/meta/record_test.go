package meta

import (
	"errors"
	"fmt"
	"reflect"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// storedRecords returns a state that has a record of every kind.
func storedRecords(t testing.TB) map[string]string {
	l := newLog(t)
	l.applyAll(registerOp(testRouter), expireLeaseOp(testRouter))
	l.active("orders", "a")
	return l.state.m
}

func restoreOne(key, value []byte) (*Machine, error) {
	state := newMemory()
	state.Set(key, value)
	m := NewMachine(MachineConfig{State: state})
	return m, m.Restore()
}

func TestSubscriptionRecordKeepsEveryField(t *testing.T) {
	s := &Subscription{
		ID: 1, Identity: testIdentity, Address: "a", Selector: "x = 1", Start: "-2h", Terminus: testTerminus,
		OperatorLimits: model.Limits{MaxMessages: 1}, ClientLimits: model.Limits{MaxBytes: 2}, Limits: testLimits,
		LimitsVersion: 2, ShardLimitsVersion: 3, State: Active, HasInterest: true, Epoch: 4, ActivatedIndex: 5, Retiring: true,
		Gen: 6, LinkRouter: testRouter, DetachedAt: -1, DetachEvent: routerLost, FirstDetachedAt: 7,
		CreatedAt: 8, Creator: "bela", CreatedBy: "link", Replaces: 9, Reason: "test",
		Losses:    []routerLoss{{testRouter, true, 3}, {routerID{"x", 1}, false, 0}},
		AckedLoss: rpc.PartitionLoss{UpperBound: 3, PendingNodes: 1}, Deletion: deletion{1, 1 << 50},
		Revision: &pb.MetaRevision{Version: 1}, Pending: &pb.MetaBeginRebind{Address: "a.b", Version: 2},
	}
	fields := reflect.ValueOf(*s)
	for i := range fields.NumField() {
		if fields.Field(i).IsZero() {
			t.Errorf("this test does not set %s", fields.Type().Field(i).Name)
		}
	}
	decoded, err := decodeSubscription(encodeRecord(s.record()))
	if err != nil {
		t.Fatal(err)
	}
	if got, want := fmt.Sprintf("%+v", *decoded), fmt.Sprintf("%+v", *s); got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

func TestNewerRecordIsRefused(t *testing.T) {
	records := storedRecords(t)
	if len(records) != 6 {
		t.Fatalf("got %d records, want one of each of the 6 kinds", len(records))
	}
	for key, value := range records {
		if _, err := restoreOne([]byte(key), []byte(value)); err != nil {
			t.Errorf("%q: %v", key, err)
		}
		if _, err := restoreOne([]byte(key), withVarint([]byte(value), minVersionField, pb.FeatureLevel+1)); !errors.Is(err, pb.ErrNewer) {
			t.Errorf("%q: got %v, want ErrNewer", key, err)
		}
	}
}

func TestDamagedRecordIsRefused(t *testing.T) {
	refused := func(what string, key, value []byte) {
		t.Helper()
		if _, err := restoreOne(key, value); err == nil || errors.Is(err, pb.ErrNewer) {
			t.Errorf("%q, %s: got %v, want an error other than ErrNewer", key, what, err)
		}
	}
	for k, v := range storedRecords(t) {
		key, value := []byte(k), []byte(v)
		for n := range value {
			refused(fmt.Sprint("truncated to ", n), key, value[:n])
		}
		refused("trailing byte", key, []byte(v+"\x00"))
		refused("unknown field", key, withVarint(value, unknownField, 1))
		refused("unknown prefix", []byte("?"+k[1:]), value)
		switch key[0] {
		case prefixInterest:
			refused("no subscriptions", key, withVarint(value, 1, 0))
			refused("queue_since without a queue", key, withVarint(value, 4, 3))
			continue // any address is a valid key
		case prefixSubscription:
			refused("unknown state", key, withVarint(value, 11, 9))
			refused("another ID", subscriptionKey(77), value)
		case prefixSlots:
			refused("extra slot", key, withVarint(value, 1, 1))
		}
		refused("long key", []byte(k+"x"), value)
	}
}

func FuzzRecords(f *testing.F) {
	for key, value := range storedRecords(f) {
		f.Add([]byte(key), []byte(value))
	}
	f.Fuzz(func(t *testing.T, key, value []byte) {
		testenv.LimitCost(t, len(key)+len(value))
		if len(key) == 0 {
			return
		}
		m, err := restoreOne(key, value)
		if err != nil {
			return
		}
		// Write the record back and read it again.
		a := &applyContext{Machine: m, headerChanged: key[0] == prefixHeader, policyChanged: key[0] == prefixPolicy, slotsChanged: true}
		a.authChanged = key[0] == prefixAuth
		a.editsChanged = key[0] == prefixEdits
		for id := range m.subs {
			a.changedSubs.add(id)
		}
		for address := range m.interests {
			a.changedInterests.add(address)
		}
		for id := range m.routers {
			a.changedRouters.add(id)
		}
		state := newMemory()
		a.write(state)
		again := NewMachine(MachineConfig{State: state})
		if err := again.Restore(); err != nil {
			t.Fatal(err)
		}
		if got, want := dump(t, again), dump(t, m); got != want {
			t.Fatalf("round trip:\n%s\nwant:\n%s", got, want)
		}
	})
}
