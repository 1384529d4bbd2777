package shard

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"reflect"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// handRecord is a record that is encoded by hand.
type handRecord interface {
	append([]byte) []byte
	decode([]byte) error
}

// dropSums is the record with the sums of a drop log.
type dropSums struct{ DropLog }

func (s *dropSums) append(b []byte) []byte { return s.appendSums(b) }
func (s *dropSums) decode(b []byte) error  { return s.decodeSums(b) }

// handRecords returns minimal and full examples of each hand-encoded record.
func handRecords() []handRecord {
	full := progress{floor: Position{9, totals(3, 300)}, highWaterMark: 1 << 40, ackedAt: 7000, acknowledged: totals(2, 200)}
	full.dropped[model.CauseMaxMessages] = totals(1, 100)
	full.dropped[model.CauseOperator] = totals(math.MaxUint64, math.MaxUint64)
	piece := gapPiece{Entry: 1, Version: 2, Feed: 3, From: 4, Through: 5, After: 6, Messages: 7, Bytes: 8}
	piece.setCauses([model.NumCauses]uint64{model.CauseMaxAge: 6, model.CauseOperator: 1})
	return []handRecord{
		&messageRecord{time: 1, after: totals(1, Overhead)},
		&messageRecord{time: 1763900000000, after: totals(5, 1000)},
		&messageRecord{time: 1, after: totals(5, 1000), expiry: Expiry{Until: math.MaxInt64}},
		&messageRecord{time: 1, after: totals(5, 1000), tail: partsRef{math.MaxUint64, 900}},
		&messageRecord{time: 1, after: totals(5, 1000), expiry: Expiry{TTL: 2}, tail: partsRef{3, 1}},
		&messageRecord{time: 1, after: totals(5, 1000), delay: Delay{Millis: 7}, group: 8},
		&messageRecord{time: 1, after: totals(5, 1000), tail: partsRef{3, 1}, shared: true, address: "a.b"},
		&progress{}, &full,
		new(gap), &gap{version: 9, totals: piece.causes(), pieces: []gapPiece{piece, {}, piece}},
		&spanRecord{ranges: []Range{{}}},
		&spanRecord{ranges: []Range{
			{From: 2, Through: 9, Before: totals(1, 100), After: totals(5, 500)},
			{From: 11, Through: 300, Before: totals(6, 600), After: totals(7, 700)},
		}},
		&dedupEntryRecord{}, &dedupEntryRecord{time: 1763900000000, id: model.Digest{3, 15: 4}},
		&messageRecord{time: 1, after: totals(5, 1000), copy: Copy{Sub: 2, Seq: 3, Age: 4}},
		&DropExtent{From: 1, Through: 9, Before: totals(1, 100), After: totals(5, 500), First: 6, Last: 7,
			Cause: model.CauseRejected, State: DropMoved},
		&dropSums{}, &dropSums{DropLog{Redelivered: 9, Folded: []FoldedDrops{
			{From: 1, Through: 20, First: 3, Last: 4, Cause: model.CauseMaxBytes, Totals: totals(15, 1500), Redelivered: 6, Moved: 7},
		}}},
	}
}

func emptyRecord(r handRecord) handRecord {
	if extent, ok := r.(*DropExtent); ok {
		return &DropExtent{From: extent.From} // it is in the key
	}
	return reflect.New(reflect.TypeOf(r).Elem()).Interface().(handRecord)
}

func TestRecordsSurviveARoundTrip(t *testing.T) {
	for _, r := range handRecords() {
		got := emptyRecord(r)
		if err := got.decode(r.append([]byte("before"))[len("before"):]); err != nil || !reflect.DeepEqual(got, r) {
			t.Errorf("%T: got %+v, %v; want %+v", r, got, err, r)
		}
	}
}

func TestDecodeRejectsNewerRecords(t *testing.T) {
	for _, r := range handRecords() {
		b := r.append(nil)
		b[0] = pb.FeatureLevel + 1
		if err := emptyRecord(r).decode(b); !errors.Is(err, pb.ErrNewer) {
			t.Errorf("%T: got %v, want ErrNewer", r, err)
		}
	}
	b := handRecords()[0].append(nil)
	b[1] |= messageExtension
	b = append(b, extensionKnownFlags+1)
	if err := new(messageRecord).decode(b); !errors.Is(err, pb.ErrNewer) {
		t.Errorf("message with an unknown flag: got %v, want ErrNewer", err)
	}
}

func TestTruncatedRecordsAreCorrupt(t *testing.T) {
	for _, r := range handRecords() {
		b := r.append(nil)
		for n := range b {
			if err := emptyRecord(r).decode(b[:n:n]); !errors.Is(err, storage.ErrCorrupt) {
				t.Errorf("%T: first %d of %d bytes: got %v, want ErrCorrupt", r, n, len(b), err)
			}
		}
		if err := emptyRecord(r).decode(append(b, 0)); !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("%T with a trailing byte: got %v, want ErrCorrupt", r, err)
		}
	}
}

// FuzzRecords checks that decoding does not panic, and that a decoded record survives a round trip.
func FuzzRecords(f *testing.F) {
	kinds := handRecords()
	for i, r := range kinds {
		f.Add(byte(i), r.append(nil))
	}
	f.Fuzz(func(t *testing.T, kind byte, b []byte) {
		testenv.LimitCost(t, len(b))
		r := emptyRecord(kinds[int(kind)%len(kinds)])
		if r.decode(b) != nil {
			return
		}
		again := emptyRecord(r)
		if err := again.decode(r.append(nil)); err != nil || !bytes.Equal(again.append(nil), r.append(nil)) {
			t.Fatalf("%+v decoded as %+v, %v", r, again, err)
		}
	})
}

// storedRecord is a key and value of a shard's state.
type storedRecord struct{ key, value []byte }

// replicaWithEveryRecord returns a replica whose state has a record of each kind, and those records.
func replicaWithEveryRecord(t testing.TB) (*replica, []storedRecord) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.mustApply(Command{CreateCursor: []CreateCursor{{Sub: 1, Address: "a", Owner: "owner", Name: "name",
		Limits: model.Limits{MaxMessages: 9}}}})
	m := r.publish(stream, "a", 1, 2, 3, 4)
	r.mustApply(Command{Part: []Part{{Stream: stream, Upload: 1, Payload: []byte("tail")},
		{Stream: stream, Upload: 2, Payload: []byte("x")}}})
	r.mustApply(Command{
		Attach:       []*Attach{{Sub: 1, Gen: 2, Router: "router", Incarnation: 3, HighWaterMark: 4}},
		FailDelivery: []FailDelivery{{Sub: 1, Seq: m[0].From, Count: 2, Failures: 1}},
		Interrupt:    []*Interrupt{{Sub: 1, Through: m[0].From}},
		Annotate:     []*Annotate{{Sub: 1, Seq: m[0].From, Annotations: []byte("annotations")}},
		Drop:         []Drop{{Sub: 1, Cause: model.CauseMaxMessages, Ranges: m[1:3]}},
		Trim:         []Trim{{Feed: 1, Range: m[1]}},
		Publish: []StreamPublish{
			{Stream: stream, Number: 5, Address: "a", Upload: 1, TailSize: 4,
				Key: &DedupKey{model.Digest{1}, model.Digest{2}, "", DedupWindow{3, 4}}},
			{Stream: stream, Number: 6, Decision: DecisionRefuse, Refusal: &pb.Refusal{Condition: "condition", Subscription: "name",
				Reason: 1, Limit: 2, Used: 3, RetryAfterMs: 4}},
		},
		SuspendCursor: []SuspendCursor{{Sub: 1, Cause: model.CauseSuspended, At: m[3].end()}},
		SetStatus:     []SetStatus{{Sub: 1, Status: SubscriptionStatus{Paused: 1, PausedAt: 2, Removed: true, Version: 3, AtLimit: true, AtMaxAge: true}}},
	})
	id := &pb.TransactionID{Router: "router", Decider: 1, Stream: stream, Number: 2}
	r.mustApply(Command{Publish: []StreamPublish{
		{Stream: stream, Number: 7, Decision: DecisionTransaction, Transaction: &Transaction{Id: id, Participants: []uint32{2}}},
		{Stream: stream, Number: 8, Decision: DecisionTransaction, Transaction: &Transaction{Id: id, Step: pb.ShardTransaction_PREPARE}},
	}})
	r.mustApply(Command{EditDrops: []EditDrops{{Sub: 1, Shrink: 1}}})
	keeps := model.Limits{KeepDroppedMS: 1000, KeepDroppedBytes: 1000}
	r.mustApply(Command{CreateCursor: []CreateCursor{{Sub: 2, Address: "b", Limits: keeps}}})
	dropped := r.publish(stream, "b", 1)
	r.mustApply(Command{
		Drop:      []Drop{{Sub: 2, Cause: model.CauseOperator, Ranges: dropped}},
		Redeliver: []Redeliver{{Original: dropped[0], Copy: Copy{Sub: 2, Seq: dropped[0].From, Age: 3}, Payload: []byte("x")}},
	})
	var records []storedRecord
	for _, kind := range keyKinds {
		before := len(records)
		err := r.state.Scan(appendKey(nil, kind), appendKeyAfter(nil, kind), func(key, value []byte) bool {
			records = append(records, storedRecord{bytes.Clone(key), bytes.Clone(value)})
			return true
		})
		if err != nil || len(records) == before {
			t.Fatalf("no record of kind %c: %v", kind, err)
		}
	}
	return r, records
}

// restoreWith returns the result of Restore with the value of one record replaced.
func (r *replica) restoreWith(record storedRecord, value []byte) error {
	set := func(value []byte) {
		b := r.state.NewBatch()
		defer b.Close()
		b.Set(record.key, value)
		if err := b.Commit(r.index); err != nil {
			r.t.Error(err)
		}
	}
	set(value)
	defer set(record.value)
	return New(r.config).Restore()
}

func TestRestoreRejectsNewerAndTruncatedProtoRecords(t *testing.T) {
	r, records := replicaWithEveryRecord(t)
	r.checkRestore()
	for _, record := range records {
		if newProtoRecord(keyKind(record.key[0])) == nil {
			continue
		}
		newer := bytes.Clone(record.value)
		newer[len(newer)-1] = pb.FeatureLevel + 1 // min_version is encoded last
		if err := r.restoreWith(record, newer); !errors.Is(err, pb.ErrNewer) || errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("key %q with a higher min_version: got %v, want ErrNewer", record.key, err)
		}
		for n := range record.value {
			if err := r.restoreWith(record, record.value[:n]); !errors.Is(err, storage.ErrCorrupt) {
				t.Errorf("key %q, first %d of %d bytes: got %v, want ErrCorrupt", record.key, n, len(record.value), err)
			}
		}
	}
}

// FuzzRestore checks that Restore does not panic on a damaged record, and classifies its errors.
func FuzzRestore(f *testing.F) {
	r, records := replicaWithEveryRecord(f)
	for i, record := range records {
		f.Add(byte(i), record.value)
	}
	f.Fuzz(func(t *testing.T, i byte, value []byte) {
		testenv.LimitCost(t, len(value))
		r.t = t
		err := r.restoreWith(records[int(i)%len(records)], value)
		if err != nil && !errors.Is(err, storage.ErrCorrupt) && !errors.Is(err, pb.ErrNewer) {
			t.Fatalf("got %v, want ErrCorrupt or ErrNewer", err)
		}
	})
}

// TestRecordEncodingMatchesTheGoldenFile pins the encoding. Changing it needs a new feature level, and a decoder for these bytes.
func TestRecordEncodingMatchesTheGoldenFile(t *testing.T) {
	var b strings.Builder
	for _, r := range handRecords() {
		fmt.Fprintf(&b, "%T %x\n", r, r.append(nil))
	}
	_, records := replicaWithEveryRecord(t)
	for _, r := range records {
		fmt.Fprintf(&b, "%c%x %x\n", r.key[0], r.key[1:], r.value)
	}
	checkGolden(t, "records.golden", b.String())
}
