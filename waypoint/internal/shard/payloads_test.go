package shard

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// randomBytes returns n bytes that depend only on n, and that do not compress.
func randomBytes(n int) []byte {
	b, rng := make([]byte, n), rand.New(rand.NewPCG(uint64(n), 0))
	for i := range b {
		b[i] = byte(rng.Uint32())
	}
	return b
}

// collectedReplica is a replica with small segments, in a synctest bubble.
type collectedReplica struct {
	*replica
	fs *storagetest.FS
}

const testCollectInterval = time.Second

func withCollectedReplica(t *testing.T, test func(t *testing.T, r collectedReplica)) {
	synctest.Test(t, func(t *testing.T) {
		fs := storagetest.New()
		s := openStoreWith(t, storage.Config{Dir: "data", FS: fs.Handle(), SegmentBytes: 256 << 10,
			CollectInterval: testCollectInterval})
		test(t, collectedReplica{newReplica(t, s, 1), fs})
	})
}

// pad fills the current segment with an upload, and aborts it in the next segment.
func (r collectedReplica) pad(stream uint64) {
	r.t.Helper()
	r.part(stream, 999, 0, string(make([]byte, 256<<10)))
	r.mustApply(Command{AbortUpload: []UploadID{{stream, 999}}})
}

// collect truncates the log to its last entry, and gives the collector time to move all sparse segments.
func (r collectedReplica) collect() {
	r.t.Helper()
	if err := r.log.TruncateBefore(r.index); err != nil {
		r.t.Fatal(err)
	}
	time.Sleep(20 * testCollectInterval)
}

// copies counts the occurrences of b in the files of a class.
func (r collectedReplica) copies(class storagetest.Class, b []byte) (n int) {
	r.t.Helper()
	if err := r.state.Flush(r.t.Context()); err != nil {
		r.t.Fatal(err)
	}
	for _, path := range r.fs.Files(r.t, "data", class) {
		n += bytes.Count(r.fs.Bytes(r.t, path), b)
	}
	return n
}

// A payload and a tail that many selectors match are on disk once, and stay until the last feed is trimmed.
func TestFilteredFeedsSharePayload(t *testing.T) {
	withCollectedReplica(t, func(t *testing.T, r collectedReplica) {
		const selectors = 20
		stream := r.openStream()
		payload, tail := randomBytes(20_000), randomBytes(10_000)
		p := StreamPublish{Stream: stream, Number: 1, Decision: DecisionStoreSelected, Address: "a", Payload: payload,
			Upload: 1, TailSize: r.part(stream, 1, 0, string(tail))}
		for sub := uint64(1); sub <= selectors; sub++ {
			r.mustApply(Command{CreateCursor: []CreateCursor{{Sub: sub, Address: "a",
				Selector: fmt.Sprint("x <> ", sub)}}})
			p.FilteredFeeds = append(p.FilteredFeeds, FilteredFeed{Feed: r.cursor(sub).Feed})
		}
		r.mustApply(Command{Publish: []StreamPublish{p}})
		wantCopies := func(inLog, inState int) {
			t.Helper()
			for _, b := range [][]byte{payload[:64], tail[:64]} {
				x, y := r.copies(storagetest.Segment, b), r.copies(storagetest.StateTable, b)
				if x != inLog || y != inState {
					t.Fatalf("got %d copies in the log and %d in the state, want %d and %d", x, y, inLog, inState)
				}
			}
		}
		wantCopies(1, 0)
		r.pad(stream)

		seq := r.pending(1, 0)[0]
		var m Message
		for sub := uint64(1); sub <= selectors; sub++ {
			if sub == selectors/2 || sub == selectors {
				r.collect()
				wantCopies(0, 1)
				r.checkRestore()
			}
			feed := r.cursor(sub).Feed
			m = r.message(feed, r.pending(sub, 0)[0])
			if !bytes.Equal(m.Payload, payload) || r.readTail(feed, m.Seq, 0) != string(tail) || m.Seq != seq || !m.Shared {
				t.Fatalf("subscription %d: wrong payload, tail or seq (%d)", sub, m.Seq)
			}
			r.ack(sub, m.Range())
			r.mustApply(Command{Trim: []Trim{{Feed: feed, Range: m.Range()}}})
			if _, err := r.Message(feed, m.Seq); !errors.Is(err, storage.ErrNotFound) {
				t.Fatalf("subscription %d after the trim: got %v, want ErrNotFound", sub, err)
			}
		}
		r.collect()
		if found, err := r.ReadPayloads([]Message{m}); len(found) != 0 || err != nil || len(r.parts()) != 0 {
			t.Errorf("%d payloads and %d tails remain after the last trim, error %v", len(found), len(r.parts()), err)
		}
	})
}

// Payloads, tails and unfinished uploads outlive their segments, even for a reader that got its pointers before.
func TestPayloadsAreReadAfterMove(t *testing.T) {
	withCollectedReplica(t, func(t *testing.T, r collectedReplica) {
		stream := r.openStream()
		r.createCursor(1, "a", model.Limits{})
		feed := r.feedID("a")
		payloads := [][]byte{randomBytes(100), {}, randomBytes(3000), randomBytes(200), randomBytes(300)}
		tail := randomBytes(3*maxPartRecordBytes + 7)
		const half = maxPartRecordBytes + 100
		r.part(stream, 1, 0, string(tail[:half]))
		r.pad(stream)
		r.part(stream, 1, half, string(tail[half:]))
		r.part(stream, 2, 0, "unfinished")
		var c Command
		for i, payload := range payloads {
			c.Publish = append(c.Publish, StreamPublish{Stream: stream, Number: uint64(i + 1), Address: "a",
				Payload: payload})
		}
		c.Publish[4].Upload, c.Publish[4].TailSize = 1, uint64(len(tail))
		var messages []Message
		for _, p := range r.mustApply(c).Publish {
			messages = append(messages, r.message(feed, p.At.Seq))
		}
		r.ack(1, messages[2].Range())
		r.trim("a", messages[2].Range())
		payloads = slices.Delete(payloads, 2, 3)
		r.pad(stream)

		r.collect()
		for _, b := range [][]byte{payloads[0], tail[:64], tail[half:][:64]} {
			if r.copies(storagetest.Segment, b) != 0 {
				t.Fatal("the collector has not deleted a sparse segment")
			}
		}
		r.checkRestore()
		found, err := r.ReadPayloads(slices.Clone(messages))
		same := func(m Message, b []byte) bool { return bytes.Equal(m.Payload, b) }
		if err != nil || !slices.EqualFunc(found, payloads, same) {
			t.Errorf("got %d messages and %v, want %d with their payloads", len(found), err, len(payloads))
		}
		for _, offset := range []uint64{0, 1, half - 1, half, uint64(len(tail)) - 1} {
			if r.readTail(feed, messages[4].Seq, offset) != string(tail[offset:]) {
				t.Errorf("offset %d: the tail differs from the upload", offset)
			}
		}
		seq := r.mustApply(Command{Publish: []StreamPublish{{Stream: stream, Number: 6, Address: "a", Upload: 2,
			TailSize: r.part(stream, 2, 10, " upload")}}}).Publish[0].At.Seq
		if got := r.readTail(feed, seq, 0); got != "unfinished upload" {
			t.Errorf("the upload that continued after the move has %q", got)
		}
	})
}
