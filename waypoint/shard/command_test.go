package shard

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"reflect"
	"testing"

	"github.com/posthouse/posthouse/waypoint/model"
)

// fullCommand has every part, and in it values at the ends of what is possible.
func fullCommand() Command {
	limits := model.Limits{MaxMessages: 5, MaxBytes: math.MaxUint64, MaxAgeMS: 3_600_000, MaxDeliveries: 3, MaxInFlight: 4,
		AckTimeoutMS: 1000, ExpiresAfterMS: 60_000, Overflow: model.OverflowReject}
	ranges := []Range{
		{From: 1, Through: 9, Before: totals(1, 100), After: totals(4, 900)},
		{From: 9, Through: 1, Before: totals(4, 900), After: totals(1, 100)}, // makes no sense, and passes
		{From: math.MaxUint64, Through: 0, Before: totals(math.MaxUint64, 0), After: totals(0, math.MaxUint64)},
	}
	refusal := Refusal{Condition: "amqp:resource-limit-exceeded", Subscription: "s", Reason: 1, Limit: 2, Used: 3, RetryAfterMS: 4}
	c := Command{
		OpenStream:         []OpenStream{{"router", 7}, {"", math.MaxUint64}},
		DeleteStream:       []uint64{1, math.MaxUint64},
		CreateCursor:       []CreateCursor{{Sub: 1, Address: "a", Limits: limits, Owner: "o", Name: "n", Selector: "x = 1"}, {}},
		DeleteCursor:       []uint64{0, 3},
		SetLimits:          []SetLimits{{Sub: 4, Limits: limits}, {}},
		Attach:             []Attach{{Sub: 5, Gen: 6, Router: "r", Incarnation: 7, HighWaterMark: 8}},
		Detach:             []Detach{{Sub: 5, Gen: 6, HighWaterMark: 7}},
		Share:              []uint64{1, math.MaxUint64},
		JoinShared:         []JoinShared{{Sub: 5, Router: "r", Incarnation: 7, HighWaterMark: 8}, {}},
		LeaveShared:        []LeaveShared{{Sub: 5, Router: "r", Incarnation: 7, HighWaterMark: 8}},
		AckRefusals:        []AckRefusals{{Stream: 1, Through: 2}},
		Ack:                []Ack{{Sub: 1, Ranges: ranges}, {Sub: 2, Ranges: ranges[:1]}},
		FailDelivery:       []FailDelivery{{Sub: 1, Seq: 2, Count: math.MaxUint32, Failures: 3}},
		Interrupt:          []Interrupt{{Sub: 1, Through: 7}},
		Annotate:           []Annotate{{Sub: 1, Seq: 2, Annotations: []byte("notes")}, {math.MaxUint64, math.MaxUint64, []byte{}}},
		Rejected:           []Ack{{Sub: 1, Ranges: ranges[:1]}},
		Drop:               []Drop{{Sub: 1, Cause: model.CauseMaxAge, Ranges: ranges}, {Sub: 1, Cause: model.CauseOperator, Ranges: ranges[1:]}},
		AckGap:             []AckGap{{Sub: 1, Version: 2}},
		RaiseHighWaterMark: []RaiseHighWaterMark{{Sub: 1, HighWaterMark: 2}},
		Trim:               []Trim{{Topic: 1, Range: ranges[0]}},
		AbortUpload:        []AbortUpload{{Stream: 1, Upload: 2}, {math.MaxUint64, math.MaxUint64}},
		DeleteDedupPage:    []uint64{1, math.MaxUint64},
		Evict:              []Drop{{Sub: 9, Cause: model.CauseMaxMessages, Ranges: ranges[:1]}},
		Part:               []Part{{Stream: 1, Upload: 2, Offset: 3, Payload: []byte("part")}, {math.MaxUint64, math.MaxUint64, math.MaxUint64, []byte{}}},
		SetStatus:          []SetStatus{{Sub: math.MaxUint64, Status: SubscriptionStatus{Paused: math.MaxInt64}}, {}},
		Rename:             []Rename{{Sub: 1, Name: "n"}, {}},
		ResumeCursor:       []uint64{1, math.MaxUint64},
		SuspendCursor:      []SuspendCursor{{Sub: 1, Cause: model.CauseSuspended, At: Position{Seq: 2, Totals: totals(3, 400)}}, {}},
	}
	for i := range 20 { // more addresses than a look along a list is good for
		c.Publish = append(c.Publish, Publish{Stream: 1, Number: uint64(i), Address: fmt.Sprint("address-", i%12), Payload: []byte{byte(i)}})
	}
	c.Publish[3].Expiry = Expiry{TTL: math.MaxUint32}
	c.Publish[4].Expiry = Expiry{Until: math.MaxInt64}
	c.Publish[17].Expiry = Expiry{TTL: 1, Until: 1}
	c.Publish[17].Upload, c.Publish[17].TailSize = 1, math.MaxUint64
	c.Publish[19].Upload = 2
	c.Publish[5].Key = &DedupKey{Producer: model.Digest{1}, ID: model.Digest{15: 2}, Page: DedupWindow{Millis: 3, Messages: math.MaxUint64}}
	c.Publish[19].Key = &DedupKey{}
	c.Publish[6].Decision, c.Publish[6].SelectorTopics, c.Publish[6].SharedTailSize = DecisionStoreSelected, []SelectorTopic{{Topic: 1, Page: DedupWindow{Millis: 2, Messages: 3}}, {Topic: math.MaxUint64}}, 1
	c.Publish[19].SelectorTopics = []SelectorTopic{{}}
	c.Publish = append(c.Publish, Publish{Stream: 1, Number: math.MaxUint64, Decision: DecisionRefuse, Refusal: &refusal, Address: "x"},
		Publish{Decision: DecisionNoSubscribers, Payload: []byte{}}, Publish{Decision: DecisionVoid, Payload: []byte{}})
	return c
}

func TestCommandComesBack(t *testing.T) {
	full := fullCommand()
	data := full.Encode([]byte("before"))[len("before"):]
	var got Command
	for range 2 { // the second time into memory that was used
		if err := got.Decode(data); err != nil {
			t.Fatal(err)
		}
		if !reflect.DeepEqual(got, full) {
			t.Fatalf("got %+v\nwant %+v", got, full)
		}
	}
	got.Reset()
	if !got.Empty() || full.Empty() {
		t.Error("Empty is wrong")
	}
	if err := got.Decode(got.Encode(nil)); err != nil || !got.Empty() {
		t.Errorf("the empty command came back as %+v, %v", got, err)
	}
}

// Every field of Command has to be in all that lists its fields.
func TestCommandHasNoForgottenPart(t *testing.T) {
	full := fullCommand()
	v := reflect.ValueOf(full)
	for i := range v.NumField() {
		name := v.Type().Field(i).Name
		if v.Field(i).Len() == 0 {
			t.Errorf("fullCommand has no %s", name)
		}
		var one Command
		reflect.ValueOf(&one).Elem().Field(i).Set(v.Field(i))
		if one.Empty() {
			t.Errorf("a command with %s counts as empty", name)
		}
		one.Reset()
		if reflect.ValueOf(one).Field(i).Len() != 0 {
			t.Errorf("Reset leaves %s", name)
		}
	}
}

func TestCommandsOfNewerVersionsAreRefused(t *testing.T) {
	for name, data := range map[string][]byte{
		"version":  {commandVersion + 1, 0},
		"features": {commandVersion, 1},
		"part":     {commandVersion, 0, tagQuit + 1, 1, 0},
		"standing": {commandVersion, 0, tagStand, 1, 1, 0x40, 0},
		"verdict":  {commandVersion, 0, tagAddresses, 1, 1, 'a', tagPublish, 1, 1, 1, byte(DecisionStoreSelected) + 1, 0, 0},
		"cause":    {commandVersion, 0, tagGiveUp, 1, 1, byte(model.NumCauses), 0},
	} {
		var c Command
		if err := c.Decode(data); !errors.Is(err, ErrNewer) || errors.Is(err, ErrMalformed) || !c.Empty() {
			t.Errorf("%s: error %v, command %+v, want ErrNewer and nothing", name, err, c)
		}
	}
}

func TestMalformedCommands(t *testing.T) {
	full := fullCommand()
	data := full.Encode(nil)
	for n := range data {
		var c Command
		err := c.Decode(data[:n:n])
		if err == nil {
			continue // a section's end
		}
		if !errors.Is(err, ErrMalformed) || !c.Empty() {
			t.Errorf("%d of %d bytes: error %v, want ErrMalformed", n, len(data), err)
		}
	}
	for name, data := range map[string][]byte{
		"twice":         {commandVersion, 0, tagEnd, 1, 1, tagEnd, 1, 2},
		"out of order":  {commandVersion, 0, tagEnd, 1, 1, tagLaneForget, 1, 2},
		"empty section": {commandVersion, 0, tagEnd, 0},
		"no address":    {commandVersion, 0, tagPublish, 1, 1, 1, 0, 0, 0},
		"life of none":  {commandVersion, 0, tagAddresses, 1, 1, 'a', tagPublish, 1, 1, 1, 0, 0, 0, tagLife, 1, 1, 1, 0},
		"life for ever": {commandVersion, 0, tagAddresses, 1, 1, 'a', tagPublish, 1, 1, 1, 0, 0, 0, tagLife, 1, 0, 0, 0},
		"rest of none":  {commandVersion, 0, tagAddresses, 1, 1, 'a', tagPublish, 1, 1, 1, 0, 0, 0, tagRest, 1, 1, 1, 1},
		"no rest":       {commandVersion, 0, tagAddresses, 1, 1, 'a', tagPublish, 1, 1, 1, 0, 0, 0, tagRest, 1, 0, 0, 0},
		"key of none":   {commandVersion, 0, tagAddresses, 1, 1, 'a', tagPublish, 1, 1, 1, 0, 0, 0, tagKey, 1, 1, 1, 1},
		"no selector":   {commandVersion, 0, tagSelector, 1, 0, 0},
		"also nobody":   {commandVersion, 0, tagAddresses, 1, 1, 'a', tagPublish, 1, 1, 1, 0, 0, 0, tagAlso, 1, 0, 0},
		"apart of none": {commandVersion, 0, tagApart, 1, 0, 1},
		"count":         {commandVersion, 0, tagEnd, 0xff, 0xff, 0xff, 0xff, 0x7f, 1},
	} {
		var c Command
		if err := c.Decode(data); !errors.Is(err, ErrMalformed) {
			t.Errorf("%s: error %v, want ErrMalformed", name, err)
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
		var c, again Command
		if err := c.Decode(data); err != nil {
			if !errors.Is(err, ErrNewer) && !errors.Is(err, ErrMalformed) {
				t.Fatalf("error %v of no kind", err)
			}
			return
		}
		b := c.Encode(nil)
		if err := again.Decode(b); err != nil {
			t.Fatalf("%+v can't be read again: %v", c, err)
		}
		if !bytes.Equal(again.Encode(nil), b) {
			t.Fatalf("%+v came back as %+v", c, again)
		}
	})
}

// The bytes of a command as version 1 writes them: a change here needs a new tag or feature, and a way to read these.
func TestCommandIsWrittenAsBefore(t *testing.T) {
	full := fullCommand()
	full.Publish = full.Publish[18:]
	got := fmt.Sprintf("%x", full.Encode(nil))
	if got != goldenCommand {
		t.Errorf("written as\n%s, was\n%s", got, goldenCommand)
	}
	lives := Command{Publish: []Publish{{Number: 1, Address: "a"}, {Number: 2, Address: "a", Expiry: Expiry{TTL: 1000, Until: 2000}}}}
	if got, want := fmt.Sprintf("%x", lives.Encode(nil)), "010010010161110200010000000002000000130101e807d00f"; got != want {
		t.Errorf("written as\n%s, was\n%s", got, want)
	}
}

const goldenCommand = "" +
	"0100010206726f757465720700ffffffffffffffffff01020201ffffffffffffffffff01030201016105ffffffffffffffffff0180c0e285e3680304" +
	"8094ebdc0380b09dc2df0102016f016e0000000000000000000000000402000305020405ffffffffffffffffff0180c0e285e36803048094ebdc0380" +
	"b09dc2df01020000000000000000000601050607080172070105060708010102090201030110016406c00c090f04840705bf0cffffffffffffffffff" +
	"0102ffffffffffffffffff0100020102010110016406c00c0a010102ffffffff0f030b0101010110016406c00c0c020103030110016406c00c090f04" +
	"840705bf0cffffffffffffffffff0102ffffffffffffffffff01000201010c02090f04840705bf0cffffffffffffffffff0102ffffffffffffffffff" +
	"010002010d0101020e0101020f01010110016406c00c100409616464726573732d3609616464726573732d3701780011050112000001120113000101" +
	"1301ffffffffffffffffff0102021c616d71703a7265736f757263652d6c696d69742d65786365656465640173010203040000010300000003030012" +
	"010901010110016406c00c14020102ffffffffffffffffff01ffffffffffffffffff0115020102030470617274ffffffffffffffffff01ffffffffff" +
	"ffffffff01ffffffffffffffffff0100160101020017020102056e6f746573ffffffffffffffffff01ffffffffffffffffff010018010107200201ff" +
	"ffffffffffffffff0121010100000000000000000000000000000000000000000000000000000000000000000000280201ffffffffffffffffff0129" +
	"020507080172000000002a0105070801723002ffffffffffffffffff0101feffffffffffffffff01000000310201016e0000380201ffffffffffffffff" +
	"ff013902010a0203900300000000003a01000578203d20313b010101000000"
