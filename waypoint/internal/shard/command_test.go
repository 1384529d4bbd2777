package shard

import (
	"bytes"
	"encoding/hex"
	"errors"
	"flag"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"reflect"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// fullCommand returns a command with every kind of operation, including extreme values.
func fullCommand() Command {
	limits := model.Limits{MaxMessages: 5, MaxBytes: math.MaxUint64, MaxAgeMS: 3_600_000, MaxDeliveries: 3, MaxInFlight: 4,
		AckTimeoutMS: 1000, ExpiresAfterMS: 60_000, Overflow: model.OverflowReject}
	ranges := []Range{
		{From: 1, Through: 9, Before: totals(1, 100), After: totals(4, 900)},
		{From: 9, Through: 1, Before: totals(4, 900), After: totals(1, 100)}, // invalid, but must survive encoding
		{From: math.MaxUint64, Through: 0, Before: totals(math.MaxUint64, 0), After: totals(0, math.MaxUint64)},
	}
	refusal := &pb.Refusal{Condition: "amqp:resource-limit-exceeded", Subscription: "s", Reason: 1, Limit: 2, Used: 3, RetryAfterMs: 4}
	c := Command{
		OpenStream:   []*OpenStream{{Router: "router", Incarnation: 7}, {Router: "", Incarnation: math.MaxUint64}},
		DeleteStream: []uint64{1, math.MaxUint64},
		CreateCursor: []CreateCursor{{Sub: 1, Address: "a", Limits: limits, Owner: "o", Name: "not UTF-8: \xff",
			Selector: "x = 1", Definition: "d"}, {}},
		Recover:        &Recover{Id: 1 << 50, Cause: uint32(model.CauseRestored)},
		DeleteCursor:   []uint64{0, 3},
		MetaRequest:    9,
		SetLimits:      []SetLimits{{Sub: 4, Limits: limits}, {}},
		Attach:         []*Attach{{Sub: 5, Gen: 6, Router: "r", Incarnation: 7, HighWaterMark: 8}},
		Detach:         []*Detach{{Sub: 5, Gen: 6, HighWaterMark: 7}},
		Share:          []uint64{1, math.MaxUint64},
		JoinShared:     []*JoinShared{{Sub: 5, Router: "r", Incarnation: 7, HighWaterMark: 8}, {}},
		LeaveShared:    []*LeaveShared{{Sub: 5, Router: "r", Incarnation: 7, HighWaterMark: 8}},
		AckRefusals:    []*AckRefusals{{Stream: 1, Through: 2}},
		Ack:            []Ack{{Sub: 1, Ranges: ranges}, {Sub: 2, Ranges: ranges[:1]}},
		FailDelivery:   []FailDelivery{{Sub: 1, Seq: 2, Count: math.MaxUint32, Failures: 3, RetryAt: 4}},
		Interrupt:      []*Interrupt{{Sub: 1, Through: 7}},
		FlagSuperseded: []*FlagSuperseded{{Sub: 1, Seqs: []uint64{5, 7}}},
		Annotate: []*Annotate{{Sub: 1, Seq: 2, Annotations: []byte("notes")},
			{Sub: math.MaxUint64, Seq: math.MaxUint64, Annotations: nil}},
		Rejected: []Ack{{Sub: 1, Ranges: ranges[:1]}},
		Drop: []Drop{{Sub: 1, Cause: model.CauseMaxAge, Ranges: ranges},
			{Sub: 1, Cause: model.CauseOperator, Ranges: ranges[1:]}},
		AckGap:             []*AckGap{{Sub: 1, Version: 2}},
		RaiseHighWaterMark: []*RaiseHighWaterMark{{Sub: 1, HighWaterMark: 2}},
		Trim:               []Trim{{Feed: 1, Range: ranges[0]}},
		AbortUpload:        []UploadID{{Stream: 1, Upload: 2}, {math.MaxUint64, math.MaxUint64}},
		DeleteDedupPage:    []uint64{1, math.MaxUint64},
		DeleteSource:       []uint64{3},
		Evict:              []Drop{{Sub: 9, Cause: model.CauseMaxMessages, Ranges: ranges[:1]}},
		Part: []Part{{Stream: 1, Upload: 2, Offset: 3, Payload: []byte("part")},
			{Stream: math.MaxUint64, Upload: math.MaxUint64, Offset: math.MaxUint64}},
		SetStatus: []SetStatus{{Sub: math.MaxUint64, Status: SubscriptionStatus{Paused: math.MaxInt64, PausedAt: 1,
			Removed: true, Version: 2, AtLimit: true, AtMaxAge: true}}, {}},
		Fork:         []*Fork{{Sub: 1, After: 2, Through: 4, Records: []*pb.ShardFork_Record{{Seq: 3, Value: []byte("v")}}}},
		Rebind:       []*Rebind{{Sub: 1, Address: []byte("b"), Selector: []byte("s"), Definition: []byte("d"), Version: 2}},
		Rename:       []*Rename{{Sub: 1, Name: []byte("n")}, {}},
		ResumeCursor: []uint64{1, math.MaxUint64},
		Seek:         []Seek{{Sub: 1, ID: 2, To: Position{Seq: 3, Totals: totals(4, 500)}, Delivered: 6, Adjusted: true, GapCause: 3}, {}},
		Prepend: []*Prepend{{Feed: 1, Sources: []*pb.ShardPrepend_Source{{Feed: 2, Floor: 1}}, After: 3, Through: 9, Messages: []*pb.ShardPrepend_Message{
			{Seq: 4, Time: 5, Ttl: 6, Until: 7, Address: []byte("a"), Pointer: []byte{1, 2, 3, 4, 5, 6, 7}},
		}}},
		SuspendCursor: []SuspendCursor{{Sub: 1, Cause: model.CauseSuspended, At: Position{Seq: 2, Totals: totals(3, 400)}}, {}},
		EditDrops:     []EditDrops{{Sub: 1, Ranges: ranges, Moved: true}, {Sub: 2, Ranges: ranges[:1], Shrink: math.MaxUint64}},
		Redeliver: []Redeliver{
			{Original: ranges[0], Copy: Copy{Sub: 1, Seq: 2, Age: 3}, Address: "a", Expiry: Expiry{TTL: 4, Until: 5},
				Delay: Delay{Millis: 6}, Group: 7, Payload: []byte("copy")},
			{Copy: Copy{Sub: math.MaxUint64}, Delay: Delay{Until: math.MaxInt64}},
		},

		ReportReplaced: []*ReportReplaced{{Sub: 1, Messages: 20}},
	}
	for i := range 20 { // more addresses than addressTable.first holds
		c.Publish = append(c.Publish, StreamPublish{Stream: 1, Number: uint64(i), Address: fmt.Sprint("address-", i%12),
			Payload: []byte{byte(i)}})
	}
	c.Publish[3].Expiry = Expiry{TTL: math.MaxUint32}
	c.Publish[4].Expiry = Expiry{Until: math.MaxInt64}
	c.Publish[4].Delay = Delay{Millis: math.MaxInt64}
	c.Publish[5].Delay = Delay{Until: math.MaxInt64}
	c.Publish[5].Group = math.MaxUint64
	c.Publish[17].Expiry = Expiry{TTL: 1, Until: 1}
	c.Publish[17].Upload, c.Publish[17].TailSize = 1, math.MaxUint64
	c.Publish[19].Upload = 2
	c.Publish[5].Key = &DedupKey{Producer: model.Digest{1}, ID: model.Digest{15: 2}, Page: DedupWindow{Millis: 3, Messages: math.MaxUint64}}
	c.Publish[19].Key = &DedupKey{}
	c.Publish[6].Decision = DecisionStoreSelected
	c.Publish[6].FilteredFeeds = []FilteredFeed{{Feed: 1, Page: DedupWindow{Millis: 2, Messages: 3}}, {Feed: math.MaxUint64}}
	c.Publish[19].FilteredFeeds = []FilteredFeed{{}}
	c.Publish = append(c.Publish, StreamPublish{Stream: 1, Number: math.MaxUint64, Decision: DecisionRefuse,
		Refusal: refusal, Address: "x"},
		StreamPublish{Decision: DecisionNoSubscribers}, StreamPublish{Decision: DecisionVoid})
	id := &pb.TransactionID{Router: "r", Decider: 1, Stream: 2, Number: 3}
	c.Publish = append(c.Publish, StreamPublish{Stream: 1, Number: 2, Decision: DecisionTransaction, Payload: []byte("part"),
		Transaction: &Transaction{Step: pb.ShardTransaction_PREPARE, Id: id, Settlements: []*Settlement{{Sub: 1, Seq: 2}}}})
	c.EndTransaction = []*EndTransaction{{Action: pb.ShardEndTransaction_FENCE, Id: id}}
	return c
}

// equalCommands compares two commands, ignoring payload offsets and the internal state of protobuf messages.
func equalCommands(a, b *Command) bool {
	va, vb := reflect.ValueOf(a).Elem(), reflect.ValueOf(b).Elem()
	for i := range va.NumField() {
		if m, ok := va.Field(i).Interface().(proto.Message); ok {
			if !proto.Equal(m, vb.Field(i).Interface().(proto.Message)) {
				return false
			}
			continue
		}
		if va.Field(i).Kind() != reflect.Slice {
			if !va.Field(i).Equal(vb.Field(i)) {
				return false
			}
			continue
		}
		if va.Field(i).Len() != vb.Field(i).Len() {
			return false
		}
		for j := range va.Field(i).Len() {
			x, y := va.Field(i).Index(j).Interface(), vb.Field(i).Index(j).Interface()
			switch op := x.(type) {
			case proto.Message:
				x, y = proto.Equal(op, y.(proto.Message)), true
			case StreamPublish:
				other := y.(StreamPublish)
				op.PayloadOffset = other.PayloadOffset
				if proto.Equal(op.Refusal, other.Refusal) {
					op.Refusal = other.Refusal
				}
				if proto.Equal(op.Transaction, other.Transaction) {
					op.Transaction = other.Transaction
				}
				x = op
			case Redeliver:
				op.PayloadOffset = y.(Redeliver).PayloadOffset
				x = op
			case Part:
				op.PayloadOffset = y.(Part).PayloadOffset
				x = op
			}
			if !reflect.DeepEqual(x, y) {
				return false
			}
		}
	}
	return true
}

func TestCommandSurvivesARoundTrip(t *testing.T) {
	full := fullCommand()
	data := full.Encode([]byte("before"))[len("before"):]
	var got Command
	for range 2 { // the second pass reuses memory
		if err := got.Decode(data); err != nil {
			t.Fatal(err)
		}
		if !equalCommands(&got, &full) {
			t.Fatalf("got %+v\nwant %+v", got, full)
		}
	}
	got.Reset()
	if !got.Empty() || full.Empty() {
		t.Errorf("Empty() = %v after Reset and %v for a full command", got.Empty(), full.Empty())
	}
	if err := got.Decode(got.Encode(nil)); err != nil || !got.Empty() {
		t.Errorf("the empty command decoded as %+v, %v", got, err)
	}
}

func TestDecodeLeavesPayloadsInPlace(t *testing.T) {
	full := fullCommand()
	data := full.Encode(nil)
	var c Command
	if err := c.Decode(data); err != nil {
		t.Fatal(err)
	}
	check := func(payload []byte, offset int) {
		if len(payload) > 0 && &payload[0] != &data[offset] {
			t.Errorf("payload %x does not alias the command at offset %d", payload, offset)
		}
	}
	for _, p := range c.Publish {
		check(p.Payload, p.PayloadOffset)
	}
	for _, p := range c.Redeliver {
		check(p.Payload, p.PayloadOffset)
	}
	for _, p := range c.Part {
		check(p.Payload, p.PayloadOffset)
	}
}

// isEmpty reports whether a field of a Command holds no operation.
func isEmpty(v reflect.Value) bool { return v.IsZero() || (v.Kind() == reflect.Slice && v.Len() == 0) }

// A new field of Command must be added to fullCommand, Empty and Reset.
func TestEveryCommandFieldIsCovered(t *testing.T) {
	full := fullCommand()
	v := reflect.ValueOf(full)
	for i := range v.NumField() {
		name := v.Type().Field(i).Name
		if isEmpty(v.Field(i)) {
			t.Errorf("fullCommand has no %s", name)
		}
		var one Command
		reflect.ValueOf(&one).Elem().Field(i).Set(v.Field(i))
		if one.Empty() {
			t.Errorf("a command with %s counts as empty", name)
		}
		one.Reset()
		if !isEmpty(reflect.ValueOf(one).Field(i)) {
			t.Errorf("Reset leaves %s", name)
		}
	}
}

// rawCommand encodes a header, followed by the given bytes as its sections.
func rawCommand(h *pb.ShardCommand, sections ...byte) []byte {
	return append(codec.AppendBytes(nil, appendProto(nil, h)), sections...)
}

// rawPublish encodes a command with one publish to address "a". fields follows the address.
func rawPublish(decision Decision, flags byte, fields ...byte) []byte {
	b := rawCommand(&pb.ShardCommand{MinVersion: 1, PublishCount: 1}, 1, 1, byte(decision), flags|publishNewAddress, 0, 1, 'a')
	return append(b, fields...)
}

func TestDecodeRejectsNewerCommands(t *testing.T) {
	for name, data := range map[string][]byte{
		"min_version":   rawCommand(&pb.ShardCommand{MinVersion: pb.FeatureLevel + 1}, 1, 2, 3),
		"decision":      rawPublish(DecisionNotice+1, 0, 0),
		"flag":          rawPublish(DecisionStore|decisionHasExtension, 0, extensionKnownFlags+1, 0),
		"drop cause":    rawCommand(&pb.ShardCommand{MinVersion: 1, DropCount: 1}, 1, model.NumCauses, 0),
		"suspend cause": rawCommand(&pb.ShardCommand{MinVersion: 1, SuspendCursor: []*pb.ShardSuspendCursor{{Cause: 256}}}),
	} {
		var c Command
		if err := c.Decode(data); !errors.Is(err, pb.ErrNewer) || errors.Is(err, errMalformed) || !c.Empty() {
			t.Errorf("%s: got %+v, %v; want an empty command and ErrNewer", name, c, err)
		}
	}
}

func TestDecodeRejectsMalformedCommands(t *testing.T) {
	var c Command
	if err := c.Decode(rawPublish(DecisionStore, 0, 0)); err != nil {
		t.Fatalf("valid publish: %v", err)
	}
	cases := map[string][]byte{
		"no min_version":    rawCommand(&pb.ShardCommand{}),
		"invalid header":    {1, 0xff},
		"trailing byte":     rawPublish(DecisionStore, 0, 0, 0),
		"huge count":        rawCommand(&pb.ShardCommand{MinVersion: 1, AckCount: math.MaxUint32}, 1, 0),
		"huge range count":  rawCommand(&pb.ShardCommand{MinVersion: 1, AckCount: 1}, 1, 0xff, 0xff, 0xff, 0xff, 0x7f, 1),
		"undefined address": rawCommand(&pb.ShardCommand{MinVersion: 1, PublishCount: 1}, 1, 1, 0, 0, 0, 0),
		"invalid limits":    rawCommand(&pb.ShardCommand{MinVersion: 1, SetLimits: []*pb.ShardSetLimits{{Limits: []byte{0xff}}}}),
		"extra refusal":     rawCommand(&pb.ShardCommand{MinVersion: 1, Refusals: []*pb.Refusal{{}}}),
		"missing refusal":   rawPublish(DecisionRefuse, 0),
		"zero expiry":       rawPublish(DecisionStore, publishExpiry, 0, 0, 0),
		"zero upload":       rawPublish(DecisionStore, publishUpload, 0, 0, 0),
		"short key":         rawPublish(DecisionStore, publishKey, 1, 1, 1),
		"no selector feeds": rawPublish(DecisionStore, publishFilteredFeeds, 0, 0),
	}
	full := fullCommand()
	data := full.Encode(nil)
	for n := range data {
		cases[fmt.Sprintf("first %d of %d bytes", n, len(data))] = data[:n:n]
	}
	for name, data := range cases {
		if err := c.Decode(data); !errors.Is(err, errMalformed) || !c.Empty() {
			t.Errorf("%s: got %+v, %v; want an empty command and errMalformed", name, c, err)
		}
	}
}

func FuzzCommand(f *testing.F) {
	full := fullCommand()
	f.Add(full.Encode(nil))
	v := reflect.ValueOf(full)
	for i := range v.NumField() {
		var one Command
		reflect.ValueOf(&one).Elem().Field(i).Set(v.Field(i))
		f.Add(one.Encode(nil))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		testenv.LimitCost(t, len(data))
		var c, again Command
		if err := c.Decode(data); err != nil {
			if !errors.Is(err, pb.ErrNewer) && !errors.Is(err, errMalformed) {
				t.Fatalf("got %v, want ErrNewer or errMalformed", err)
			}
			return
		}
		b := c.Encode(nil)
		if err := again.Decode(b); err != nil {
			t.Fatalf("cannot decode the encoding of %+v: %v", c, err)
		}
		if !bytes.Equal(again.Encode(nil), b) {
			t.Fatalf("%+v decoded as %+v", c, again)
		}
	})
}

// TestCommandEncodingMatchesTheGoldenFile pins the encoding. Changing it needs a new feature level, and a decoder for these bytes.
func TestCommandEncodingMatchesTheGoldenFile(t *testing.T) {
	full := fullCommand()
	full.Publish = full.Publish[17:]
	checkGolden(t, "command.golden", hex.Dump(full.Encode(nil)))
}

var update = flag.Bool("update", false, "rewrite the golden files in testdata")

func checkGolden(t *testing.T, name, got string) {
	t.Helper()
	path := filepath.Join("testdata", name)
	if *update {
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if got != string(want) {
		t.Errorf("the encoding differs from %s:\n%s", path, difference(string(want), got))
	}
}
