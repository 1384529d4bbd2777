package meta

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

var (
	testIdentity = &pb.Identity{Owner: "anna", Name: "n", ContainerId: "c", LinkName: "l"}
	testTerminus = &pb.Terminus{Durable: 2, ExpiryPolicy: "never", Timeout: 7, Capabilities: []string{"topic", "x"}}
	testLimits   = model.Limits{MaxMessages: 1, MaxBytes: model.Unlimited, MaxAgeMS: 3, MaxDeliveries: 5, Overflow: model.OverflowReject}
	testRouter   = routerID{"router", 1 << 40}
)

// allOps returns at least one operation of each type. id is the subscription that they refer to.
func allOps(id uint64) []op {
	policy, limits := new(model.Policy).Encode(), testLimits.Encode()
	return []op{
		&pb.MetaSeed{Policy: policy, Slots: spreadSlots(7)},
		&pb.MetaSetPolicy{Policy: policy, BaseVersion: "12ab"},
		&pb.MetaSetAuth{State: []byte(`{"version": 1}`)},
		registerOp(testRouter), expireLeaseOp(testRouter), forgetOp(testRouter),
		&pb.MetaReportLoss{Router: "r", Counts: []*pb.AddressCount{{Address: "a", Messages: 1 << 50}}, Other: 4, Epoch: 5, Incomplete: true},
		&pb.MetaShare{Id: id}, &pb.MetaBeginRebind{Id: id, Address: "a.b", Version: 1}, &pb.MetaFinishRebind{Id: id, Version: 1},
		&pb.MetaAckLoss{Id: id, Loss: &pb.PartitionLoss{AtMost: 2, PendingNodes: 3}},
		&pb.MetaCreate{Identity: testIdentity, Address: "a/b", Selector: "x = 1", Terminus: testTerminus, OperatorLimits: limits, Limits: limits},
		&pb.MetaCreate{Identity: queueIdentity("a"), Address: "a", CreatedBy: "policy"},
		&pb.MetaAddInterest{Id: id, ShardLimitsVersion: 2},
		&pb.MetaActivate{Id: id, UndeleteMs: 5},
		&pb.MetaAttach{Id: id, Router: "r", Incarnation: 1, Terminus: testTerminus},
		&pb.MetaDetach{Id: id, Gen: 1, Event: uint32(sessionEnded)},
		&pb.MetaSetInUse{Id: id, Gen: 1, InUse: true},
		&pb.MetaRequestEnd{Id: id, Gen: 1},
		&pb.MetaHandOver{Id: id, Gen: 1, Owner: "bert"},
		&pb.MetaSetLimits{Id: id, ClientLimits: limits, Limits: limits},
		&pb.MetaAdjustLimits{Id: id, Limits: limits},
		&pb.MetaLimitsApplied{Id: id, Version: 9},
		&pb.MetaExpire{Id: id},
		&pb.MetaRemove{Id: id, Gen: 1, Reason: "test", UndeleteMs: 600_000},
		&pb.MetaUndelete{Id: id, Identity: testIdentity},
		&pb.MetaPurge{Id: id, EarlyReason: "test"},
		&pb.MetaRetireQueue{Id: id},
		&pb.MetaRemoveInterest{Id: id},
		&pb.MetaFinishRemoval{Id: id},
		&pb.MetaExpireTombstone{Address: "a"},
		&pb.MetaSetExchange{Name: "logs", Exchange: &pb.MetaExchangeRecord{MinVersion: 2, Type: "topic", Creator: "alice"}},
		&pb.MetaRenew{Id: id},
		&pb.MetaAdopt{Id: id, Create: &pb.MetaCreate{Identity: &pb.Identity{Name: "adopted"}, Address: "a"}, UndeleteMs: 1},
		&pb.MetaRecover{Id: 1 << 50},
	}
}

func mustEncode(t testing.TB, ops ...op) []byte {
	t.Helper()
	b, err := encodeCommand(pb.BaseVersion, ops...)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// withVarint returns a copy of an encoded message with one more field. It overrides an earlier value of that field.
func withVarint(b []byte, field protowire.Number, value uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(bytes.Clone(b), field, protowire.VarintType), value)
}

const (
	minVersionField = 100
	unknownField    = 99
)

func TestCommandSurvivesARoundTrip(t *testing.T) {
	ops := allOps(1)
	got, _, err := decodeCommand(mustEncode(t, ops...))
	if err != nil || !slices.EqualFunc(got, ops, proto.Equal) {
		t.Errorf("got %v, %v, want %v", got, err, ops)
	}
}

func TestEveryOperationHasAHandler(t *testing.T) {
	if got, want := len(opFields), opOneof.Fields().Len(); got != want {
		t.Errorf("MetaOp has %d members but only %d message types", want, got)
	}
	l := newLog(t)
	untested := maps.Clone(opFields)
	for _, o := range allOps(l.active("orders", "a")) {
		l.apply(o) // panics without a handler
		delete(untested, proto.MessageName(o))
	}
	for name := range untested {
		t.Errorf("allOps has no %s", name)
	}
}

func TestMalformedCommandIsSkipped(t *testing.T) {
	emptyOp, _ := proto.Marshal(&pb.MetaCommand{MinVersion: pb.BaseVersion, Ops: []*pb.MetaOp{{}}})
	cases := map[string][]byte{
		"garbage":         {0xff, 0xff},
		"empty operation": emptyOp,
		"too many":        mustEncode(t, slices.Repeat([]op{&pb.MetaExpire{}}, maxOps+1)...),
	}
	for name, o := range map[string]op{
		"too few slots":             &pb.MetaSeed{Slots: []uint32{1}},
		"create without identity":   &pb.MetaCreate{},
		"undelete without identity": &pb.MetaUndelete{},
		"undelete as a queue":       &pb.MetaUndelete{Identity: queueIdentity("a")},
		"create with bad limits":    &pb.MetaCreate{Identity: testIdentity, ClientLimits: []byte{0xff}},
		"set bad limits":            &pb.MetaSetLimits{Limits: []byte{0xff}},
		"adjust to bad limits":      &pb.MetaAdjustLimits{Limits: []byte{0xff}},
	} {
		cases[name] = mustEncode(t, creation("valid", "a"), o)
	}
	whole := mustEncode(t, allOps(1)...)
	for n := range whole {
		cases[fmt.Sprint("truncated to ", n)] = whole[:n]
	}
	l := newLog(t) // its Fatal fails the test
	before := dump(t, l.m)
	for name, data := range cases {
		if r := l.m.apply(l.state, 2, 1, nil, data); r.err == nil || dump(t, l.m) != before {
			t.Fatalf("%s: got error %v, want an error and an unchanged state", name, r.err)
		}
	}
}

func TestNewerCommandStopsTheReplica(t *testing.T) {
	command := func(unknown func(*pb.MetaOp) proto.Message) []byte {
		wrapper := &pb.MetaOp{Op: &pb.MetaOp_Create{Create: creation("orders", "a")}}
		unknown(wrapper).ProtoReflect().SetUnknown(withVarint(nil, unknownField, 1))
		b, _ := proto.Marshal(&pb.MetaCommand{MinVersion: pb.BaseVersion, Ops: []*pb.MetaOp{wrapper}})
		return b
	}
	for name, data := range map[string][]byte{
		"higher min_version": withVarint(mustEncode(t, creation("orders", "a")), minVersionField, pb.FeatureLevel+1),
		"unknown operation":  command(func(o *pb.MetaOp) proto.Message { o.Op = nil; return o }),
		"unknown field":      command(func(o *pb.MetaOp) proto.Message { return o.GetCreate().Identity }),
	} {
		var fatal error
		m := NewMachine(MachineConfig{State: newMemory(), Fatal: func(_ string, err error) { fatal = err }})
		m.apply(newMemory(), 1, 1, nil, data)
		if !errors.Is(fatal, pb.ErrNewer) || m.count() != 0 {
			t.Errorf("%s: got fatal error %v and %d subscriptions, want ErrNewer and none", name, fatal, m.count())
		}
	}
}

func FuzzCommand(f *testing.F) {
	ops := allOps(subscriptionID(2, 0))
	for _, o := range ops {
		f.Add(mustEncode(f, o))
	}
	f.Add(mustEncode(f, ops...))
	f.Fuzz(func(t *testing.T, b []byte) {
		testenv.LimitCost(t, len(b))
		ops, _, err := decodeCommand(b)
		if err != nil {
			return
		}
		again, _, err := decodeCommand(mustEncode(t, ops...))
		if err != nil || !slices.EqualFunc(ops, again, proto.Equal) {
			t.Fatalf("round trip: got %v, %v, want %v", again, err, ops)
		}
		// No command that decodes may break an invariant.
		l := newLog(t)
		l.active("orders", "a")
		l.applyAll(ops...)
		if got, want := dump(t, l.restored()), dump(t, l.m); got != want {
			t.Fatalf("restored:\n%s\nwant:\n%s", got, want)
		}
	})
}
