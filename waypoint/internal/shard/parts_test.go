package shard

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
)

func (r *replica) part(stream, upload, offset uint64, payload string) uint64 {
	r.t.Helper()
	r.mustApply(Command{Part: []Part{{Stream: stream, Upload: upload, Offset: offset, Payload: []byte(payload)}}})
	return r.UploadedBytes(stream, upload)
}

// readTail reads a message's whole tail from offset on.
func (r *replica) readTail(feed, seq, offset uint64) string {
	r.t.Helper()
	var all []byte
	for {
		b, last, err := r.ReadTail(feed, seq, offset+uint64(len(all)))
		if err != nil {
			r.t.Fatal(err)
		}
		if all = append(all, b...); last {
			return string(all)
		}
	}
}

// publishLarge stores a message with a tail of two parts, and returns its range.
func (r *replica) publishLarge(stream uint64, address string) Range {
	r.t.Helper()
	l, _ := r.Stream(stream)
	upload := l.Last + 100
	r.part(stream, upload, 0, "12345")
	r.part(stream, upload, 5, "678")
	p := r.mustApply(Command{Publish: []StreamPublish{{Stream: stream, Number: l.Last + 1, Address: address,
		Payload: []byte("head"), Upload: upload, TailSize: 8}}}).Publish[0]
	if p.Status != StatusStored {
		r.t.Fatalf("status %d", p.Status)
	}
	return SingleRange(p.At.Seq, p.At.Totals, 12)
}

func TestUploadAcceptsOnlyNextPart(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	for _, s := range []struct {
		name    string
		upload  uint64
		offset  uint64
		payload string
		has     uint64
	}{
		{"not at offset 0", 1, 3, "x", 0},
		{"the first", 1, 0, "abc", 3},
		{"again", 1, 0, "abc", 3},
		{"skips ahead", 1, 4, "x", 3},
		{"an empty one", 1, 3, "", 3},
		{"another upload's", 2, 0, "other", 5},
		{"the second", 1, 3, "de", 5},
		{"upload 0", 0, 0, "x", 0},
	} {
		if got := r.part(stream, s.upload, s.offset, s.payload); got != s.has {
			t.Errorf("%s: the upload has %d bytes, want %d", s.name, got, s.has)
		}
		r.checkRestore()
	}
	if got := r.part(stream+1, 1, 0, "x"); got != 0 {
		t.Errorf("an unknown stream has an upload of %d bytes", got)
	}
	if got, want := r.Uploads(stream), []Upload{{1, 5}, {2, 5}}; !slices.Equal(got, want) {
		t.Errorf("uploads %v, want %v", got, want)
	}
	if n, bytes := r.UploadUsage(); n != 2 || bytes != 10 {
		t.Errorf("%d uploads of %d bytes", n, bytes)
	}
	r.mustApply(Command{AbortUpload: []UploadID{{stream, 2}, {stream, 3}, {stream + 1, 1}}})
	if got := slices.Collect(maps.Values(r.parts())); len(got) != 1 || !slices.Equal(got[0], []int{3, 2}) {
		t.Errorf("parts on disk: %v, want those of the first upload", got)
	}
}

func TestLargeMessageIsCountedWholeAndReadFromAnyOffset(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	before := r.publish(stream, "a", 10)[0]
	x := r.publishLarge(stream, "a")
	after := r.publish(stream, "a", 10)[0]
	if x.Before != before.After || after.Before != x.After || x.Totals() != Size(12) {
		t.Errorf("totals %v, %v, %v don't count the whole message", before, x, after)
	}
	if b, _ := r.Backlog(1); b != Size(10).Add(Size(10)).Add(Size(12)) {
		t.Errorf("backlog %v", b)
	}
	feed := r.feed("a").ID
	for range 2 {
		if m := r.message(feed, x.From); string(m.Payload) != "head" || m.TailSize != 8 || m.Range() != x {
			t.Errorf("message %+v", m)
		}
		for offset := range uint64(10) {
			if got, want := r.readTail(feed, x.From, offset), "12345678"[min(offset, 8):]; got != want {
				t.Errorf("from %d on: %q, want %q", offset, got, want)
			}
		}
		r.checkRestore()
	}
	if len(r.Uploads(stream)) != 0 {
		t.Error("the upload still exists")
	}
	for _, seq := range []uint64{before.From, x.From + 100} {
		if _, _, err := r.ReadTail(feed, seq, 0); !errors.Is(err, storage.ErrNotFound) {
			t.Errorf("ReadTail of message %d: got %v, want ErrNotFound", seq, err)
		}
	}
}

// Large parts are split into small records, and read in large chunks from any offset.
func TestPartsAreSplitAndJoined(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	body := make([]byte, 2*maxTailReadBytes+maxPartRecordBytes+100)
	for i := range body {
		body[i] = byte(i % 251)
	}
	var uploaded uint64
	for _, n := range []uint64{maxTailReadBytes, maxPartRecordBytes + 100, maxTailReadBytes} {
		uploaded = r.part(stream, 1, uploaded, string(body[uploaded:uploaded+n]))
	}
	for _, sizes := range r.parts() {
		if len(sizes) != 18 || slices.Max(sizes) != maxPartRecordBytes {
			t.Errorf("records of %v bytes", sizes)
		}
	}
	seq := r.mustApply(Command{Publish: []StreamPublish{{Stream: stream, Number: 1, Address: "a", Payload: []byte("head"),
		Upload: 1, TailSize: uploaded}}}).Publish[0].At.Seq
	feed := r.feed("a").ID
	for offset, want := range map[uint64]int{0: maxTailReadBytes, 1: maxTailReadBytes - 1,
		maxTailReadBytes: maxTailReadBytes - maxPartRecordBytes + 100, uploaded - 1: 1} {
		if chunk, _, err := r.ReadTail(feed, seq, offset); err != nil || len(chunk) != want {
			t.Errorf("offset %d: got a chunk of %d bytes, want %d; %v", offset, len(chunk), want, err)
		}
		if r.readTail(feed, seq, offset) != string(body[offset:]) {
			t.Errorf("offset %d: the tail differs from the upload", offset)
		}
	}
	r.checkRestore()
}

// A missing part record is corruption, and must not be skipped.
func TestG10MissingPartIsCorruption(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	body := strings.Repeat("0123456", maxTailReadBytes)[:2*maxTailReadBytes]
	uploaded := r.part(stream, 1, r.part(stream, 1, 0, body[:maxTailReadBytes]), body[maxTailReadBytes:])
	seq := r.mustApply(Command{Publish: []StreamPublish{{Stream: stream, Number: 1, Address: "a", Payload: []byte("head"),
		Upload: 1, TailSize: uploaded}}}).Publish[0].At.Seq
	feed := r.feed("a").ID
	parts, _ := r.tailOf(feed, seq)
	key := func(offset uint64) []byte { return appendKey(nil, keyPart, parts.id, offset) }

	b := r.state.NewBatch()
	defer b.Close()
	b.DeleteReferences(key(maxTailReadBytes+maxPartRecordBytes), key(maxTailReadBytes+maxPartRecordBytes+1))
	if err := b.Commit(r.state.Applied() + 1); err != nil {
		t.Fatal(err)
	}
	if chunk, last, err := r.ReadTail(feed, seq, 1); err != nil || last || string(chunk) != body[1:maxTailReadBytes] {
		t.Errorf("before the missing record: got %d bytes, last %t, %v", len(chunk), last, err)
	}
	for _, offset := range []uint64{maxTailReadBytes, maxTailReadBytes + maxPartRecordBytes} {
		if chunk, _, err := r.ReadTail(feed, seq, offset); !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("offset %d: got %d bytes and %v, want ErrCorrupt", offset, len(chunk), err)
		}
	}
}

// A publish ends its upload whatever its outcome, and parts that no message takes are deleted.
func TestPublishEndsUpload(t *testing.T) {
	for _, s := range []struct {
		name   string
		p      StreamPublish
		status PublishStatus
		parts  int
	}{
		{"stored", StreamPublish{Address: "a", Upload: 1, TailSize: 3}, StatusStored, 1},
		{"refused", StreamPublish{Address: "a", Upload: 1, TailSize: 3, Decision: DecisionRefuse}, StatusRefused, 0},
		{"void", StreamPublish{Upload: 1, Decision: DecisionVoid}, StatusRefused, 0},
		{"no subscribers", StreamPublish{Address: "a", Upload: 1, TailSize: 3, Decision: DecisionNoSubscribers}, StatusNoSubscribers, 0},
		{"no feed", StreamPublish{Address: "nobody", Upload: 1, TailSize: 3}, StatusNoSubscribers, 0},
		{"upload too short", StreamPublish{Address: "a", Upload: 1, TailSize: 4}, StatusRefused, 0},
		{"upload too long", StreamPublish{Address: "a", Upload: 1, TailSize: 2}, StatusRefused, 0},
		{"wrong upload", StreamPublish{Address: "a", Upload: 2, TailSize: 3}, StatusRefused, 1},
		{"a repeat", StreamPublish{Address: "a", Upload: 1, TailSize: 3, Number: 1}, StatusRepeated, 1},
		{"skips ahead", StreamPublish{Address: "a", Upload: 1, TailSize: 3, Number: 9}, StatusOutOfOrder, 1},
	} {
		t.Run(s.name, func(t *testing.T) {
			r := newReplica(t, openStore(t), 1)
			stream := r.openStream()
			r.createCursor(1, "a", model.Limits{})
			r.publish(stream, "a", 1)
			r.part(stream, 1, 0, "abc")
			if s.p.Stream = stream; s.p.Number == 0 {
				s.p.Number = 2
			}
			if got := r.mustApply(Command{Publish: []StreamPublish{s.p}}).Publish[0].Status; got != s.status {
				t.Errorf("status %d, want %d", got, s.status)
			}
			if got := r.parts(); len(got) != s.parts {
				t.Errorf("parts on disk: %v, want %d", got, s.parts)
			}
			r.checkRestore()
		})
	}
}

// Parts are deleted with their owner.
func TestPartsAreDeletedWithOwner(t *testing.T) {
	for name, end := range map[string]func(r *replica, stream uint64, m []Range){
		"trimmed at the front": func(r *replica, _ uint64, m []Range) {
			r.ack(1, over(m[0], m[1]))
			r.trim("a", over(m[0], m[1]))
		},
		"trimmed inside": func(r *replica, _ uint64, m []Range) {
			r.ack(1, m[1])
			r.trim("a", m[1])
		},
		"feed deleted": func(r *replica, _ uint64, _ []Range) { r.mustApply(Command{DeleteCursor: []uint64{1}}) },
	} {
		t.Run(name, func(t *testing.T) {
			r := newReplica(t, openStore(t), 1)
			stream := r.openStream()
			r.createCursor(1, "a", model.Limits{})
			m := []Range{r.publish(stream, "a", 1)[0], r.publishLarge(stream, "a"), r.publish(stream, "a", 1)[0]}
			r.trim("a", over(m[0], m[2])) // deletes nothing, because all messages are needed
			if len(r.parts()) != 1 {
				t.Fatal("the parts of a message in a backlog are gone")
			}
			end(r, stream, m)
			if got := r.parts(); len(got) != 0 {
				t.Errorf("parts on disk: %v", got)
			}
			if dump := r.dump(); strings.Contains(dump, "\nw ") {
				t.Errorf("a tail record remains:\n%s", dump)
			}
			r.checkRestore()
		})
	}
	t.Run("stream deleted", func(t *testing.T) {
		r := newReplica(t, openStore(t), 1)
		stream := r.openStream()
		r.createCursor(1, "a", model.Limits{})
		m := r.publishLarge(stream, "a")
		r.part(stream, 1, 0, "abc")
		r.part(stream, 2, 0, "abc")
		r.mustApply(Command{DeleteStream: []uint64{stream}})
		if got := r.parts(); len(got) != 1 {
			t.Errorf("parts on disk: %v, want those of the message", got)
		}
		if got := r.readTail(1, m.From, 0); got != "12345678" {
			t.Errorf("the message has %q", got)
		}
		if strings.Contains(r.dump(), "\nu ") {
			t.Error("an upload record remains")
		}
		r.checkRestore()
	})
}

// A first part takes a seq, which must not shift the projected positions of the same command's publishes.
func TestPartsDoNotShiftProjection(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	f := r.NewProjection()
	at, _ := f.Append(Unfiltered("a"), 5)
	r.mustApply(Command{
		Part:    []Part{{Stream: stream, Upload: 1, Payload: []byte("part")}},
		Publish: []StreamPublish{{Stream: stream, Number: 1, Address: "a", Payload: []byte("12345")}},
		Evict:   []Drop{{Sub: 1, Cause: model.CauseMaxMessages, Ranges: []Range{SingleRange(at.Seq, at.Totals, 5)}}},
	})
	if c := r.cursor(1); c.Dropped != Size(5) || c.Floor != at {
		t.Errorf("cursor %+v, want everything up to %v dropped", c, at)
	}
}

func TestCheckFindsInvalidParts(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.publishLarge(stream, "a")
	r.part(stream, 1, 0, "abc")
	for name, damage := range map[string]func(){
		"upload shares a message's parts": func() { r.streams[stream].uploads[0].id = r.feeds[Unfiltered("a")].tails[0].id },
		"empty upload":                    func() { r.streams[stream].uploads[0].size = 0 },
		"tail of a missing message":       func() { r.feeds[Unfiltered("a")].tails[0].number = 1000 },
	} {
		damage()
		if err := r.Check(); !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("%s: error %v, want ErrCorrupt", name, err)
		}
		r.restart()
	}
}

// A part is written once: the publish that takes over an upload copies none of its bytes.
func TestPublishCopiesNoParts(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	part := string(bytes.Repeat([]byte("x"), 100_000))
	for i := range uint64(5) {
		r.part(stream, 1, i*100_000, part)
	}
	r.mustApply(Command{Publish: []StreamPublish{{Stream: stream, Number: 1, Address: "a", Payload: []byte("head"),
		Upload: 1, TailSize: 500_000}}})
	if r.written.bytes > 1000 {
		t.Errorf("the publish has written %s", fmt.Sprint(r.written.bytes, " bytes"))
	}
}
