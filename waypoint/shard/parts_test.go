package shard

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/storage"
)

func (r *replica) part(lane, upload, offset uint64, payload string) uint64 {
	r.t.Helper()
	r.fits(Command{Part: []Part{{Lane: lane, Upload: upload, Offset: offset, Payload: []byte(payload)}}})
	return r.Upload(lane, upload)
}

// rest reads all that follows a message's payload, from offset on.
func (r *replica) rest(topic, seq, offset uint64) string {
	r.t.Helper()
	var all []byte
	for {
		b, last, err := r.Rest(topic, seq, offset+uint64(len(all)))
		if err != nil {
			r.t.Fatal(err)
		}
		if all = append(all, b...); last {
			return string(all)
		}
	}
}

// large keeps a message of two parts, and returns its range.
func (r *replica) large(lane uint64, address string) Range {
	r.t.Helper()
	l, _ := r.Lane(lane)
	upload := l.Last + 100
	r.part(lane, upload, 0, "12345")
	r.part(lane, upload, 5, "678")
	p := r.fits(Command{Publish: []Publish{{Lane: lane, N: l.Last + 1, Address: address, Payload: []byte("head"), Upload: upload, Rest: 8}}}).Publish[0]
	if p.Status != StatusKept {
		r.t.Fatalf("status %d", p.Status)
	}
	return Single(p.At.Seq, p.At.Totals, 12)
}

func TestAnUploadTakesOnlyItsNextPart(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	lane := r.lane()
	for _, s := range []struct {
		name    string
		upload  uint64
		offset  uint64
		payload string
		has     uint64
	}{
		{"not the beginning", 1, 3, "x", 0},
		{"the first", 1, 0, "abc", 3},
		{"again", 1, 0, "abc", 3},
		{"a jump", 1, 4, "x", 3},
		{"an empty one", 1, 3, "", 3},
		{"another upload's", 2, 0, "other", 5},
		{"the second", 1, 3, "de", 5},
		{"no upload's", 0, 0, "x", 0},
	} {
		if got := r.part(lane, s.upload, s.offset, s.payload); got != s.has {
			t.Errorf("%s: %d bytes are kept, want %d", s.name, got, s.has)
		}
		r.sameAfterRestore()
	}
	if got := r.part(lane+1, 1, 0, "x"); got != 0 {
		t.Errorf("a lane that is not known has %d bytes of an upload", got)
	}
	if got, want := r.Uploads(lane), []Upload{{1, 5}, {2, 5}}; !slices.Equal(got, want) {
		t.Errorf("uploads %v, want %v", got, want)
	}
	if n, bytes := r.Uploading(); n != 2 || bytes != 10 {
		t.Errorf("%d uploads of %d bytes", n, bytes)
	}
	r.fits(Command{DropUpload: []DropUpload{{lane, 2}, {lane, 3}, {lane + 1, 1}}})
	if got := slices.Collect(maps.Values(r.parts())); len(got) != 1 || !slices.Equal(got[0], []int{3, 2}) {
		t.Errorf("parts on disk: %v, want those of the first upload", got)
	}
}

func TestALargeMessageIsKeptWhole(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	lane := r.lane()
	r.start(1, "a", Limits{})
	before := r.publish(lane, "a", 10)[0]
	x := r.large(lane, "a")
	after := r.publish(lane, "a", 10)[0]
	if x.Before != before.At || after.Before != x.At || x.Totals() != Size(12) {
		t.Errorf("totals %v, %v, %v don't count the whole message", before, x, after)
	}
	if b, _ := r.Backlog(1); b != Size(10).Add(Size(10)).Add(Size(12)) {
		t.Errorf("backlog %v", b)
	}
	topic := r.topic("a").ID
	for range 2 {
		m, err := r.Message(topic, x.From)
		if err != nil || string(m.Payload) != "head" || m.Rest != 8 || m.Range() != x {
			t.Errorf("message %+v, %v", m, err)
		}
		for offset := range uint64(10) {
			if got, want := r.rest(topic, x.From, offset), "12345678"[min(offset, 8):]; got != want {
				t.Errorf("from %d on: %q, want %q", offset, got, want)
			}
		}
		r.sameAfterRestore()
	}
	if len(r.Uploads(lane)) != 0 {
		t.Error("the upload is still there")
	}
	for _, seq := range []uint64{before.From, x.From + 100} {
		if _, _, err := r.Rest(topic, seq, 0); !errors.Is(err, storage.ErrNotFound) {
			t.Errorf("the rest of message %d: error %v, want ErrNotFound", seq, err)
		}
	}
}

// Large parts lie in small records, and are read in large pieces, from wherever the reader stands.
func TestPartsAreCutAndJoined(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	lane := r.lane()
	r.start(1, "a", Limits{})
	body := make([]byte, 2*pieceBytes+recordBytes+100)
	for i := range body {
		body[i] = byte(i % 251)
	}
	var kept uint64
	for _, n := range []uint64{pieceBytes, recordBytes + 100, pieceBytes} {
		kept = r.part(lane, 1, kept, string(body[kept:kept+n]))
	}
	for _, sizes := range r.parts() {
		if len(sizes) != 18 || slices.Max(sizes) != recordBytes {
			t.Errorf("records of %v bytes", sizes)
		}
	}
	seq := r.fits(Command{Publish: []Publish{{Lane: lane, N: 1, Address: "a", Payload: []byte("head"), Upload: 1, Rest: kept}}}).Publish[0].At.Seq
	topic := r.topic("a").ID
	for offset, want := range map[uint64]int{0: pieceBytes, 1: pieceBytes - 1, pieceBytes: pieceBytes - recordBytes + 100, kept - 1: 1} {
		if piece, _, err := r.Rest(topic, seq, offset); err != nil || len(piece) != want {
			t.Errorf("from %d on: a piece of %d bytes, want %d; %v", offset, len(piece), want, err)
		}
		if r.rest(topic, seq, offset) != string(body[offset:]) {
			t.Errorf("from %d on it is not what was uploaded", offset)
		}
	}
	r.sameAfterRestore()
}

// A record of a whole part, as earlier programs wrote it, is read as it is. One that is missing is damage: its neighbours are not joined over the hole.
func TestG10PartsAreReadAsTheyLie(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	lane := r.lane()
	r.start(1, "a", Limits{})
	body := strings.Repeat("0123456", pieceBytes)[:2*pieceBytes]
	kept := r.part(lane, 1, r.part(lane, 1, 0, body[:pieceBytes]), body[pieceBytes:])
	seq := r.fits(Command{Publish: []Publish{{Lane: lane, N: 1, Address: "a", Payload: []byte("head"), Upload: 1, Rest: kept}}}).Publish[0].At.Seq
	topic := r.topic("a").ID
	parts, _ := r.partsOf(topic, seq)
	key := func(offset uint64) []byte { return AppendKey(nil, KeyPart, parts.ID, offset) }

	b := r.state.NewBatch()
	defer b.Close()
	b.DeleteRange(key(0), key(pieceBytes))
	b.Set(key(0), AppendPart(nil, []byte(body[:pieceBytes])))
	b.Delete(key(pieceBytes + recordBytes))
	if err := b.Commit(r.state.Applied() + 1); err != nil {
		t.Fatal(err)
	}
	if piece, last, err := r.Rest(topic, seq, 1); err != nil || last || string(piece) != body[1:pieceBytes] {
		t.Errorf("of a whole part %d bytes are read, last %t, %v", len(piece), last, err)
	}
	for _, offset := range []uint64{pieceBytes, pieceBytes + recordBytes} {
		if piece, _, err := r.Rest(topic, seq, offset); !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("from %d on: %d bytes and error %v, want ErrCorrupt", offset, len(piece), err)
		}
	}
}

// Whatever becomes of a publish, its upload is over, and what nobody kept is deleted.
func TestAPublishEndsItsUpload(t *testing.T) {
	for _, s := range []struct {
		name   string
		p      Publish
		status Status
		parts  int
	}{
		{"kept", Publish{Address: "a", Upload: 1, Rest: 3}, StatusKept, 1},
		{"refused", Publish{Address: "a", Upload: 1, Rest: 3, Verdict: Refuse}, StatusRefused, 0},
		{"void", Publish{Upload: 1, Verdict: Void}, StatusRefused, 0},
		{"no view", Publish{Address: "a", Upload: 1, Rest: 3, Verdict: NoView}, StatusNoView, 0},
		{"no topic", Publish{Address: "nobody", Upload: 1, Rest: 3}, StatusNoView, 0},
		{"less than it says", Publish{Address: "a", Upload: 1, Rest: 4}, StatusRefused, 0},
		{"more than it says", Publish{Address: "a", Upload: 1, Rest: 2}, StatusRefused, 0},
		{"another's", Publish{Address: "a", Upload: 2, Rest: 3}, StatusRefused, 1},
		{"a repeat", Publish{Address: "a", Upload: 1, Rest: 3, N: 1}, StatusRepeated, 1},
		{"a jump", Publish{Address: "a", Upload: 1, Rest: 3, N: 9}, StatusJumped, 1},
	} {
		t.Run(s.name, func(t *testing.T) {
			r := newReplica(t, openStore(t), 1)
			lane := r.lane()
			r.start(1, "a", Limits{})
			r.publish(lane, "a", 1)
			r.part(lane, 1, 0, "abc")
			if s.p.Lane = lane; s.p.N == 0 {
				s.p.N = 2
			}
			if got := r.fits(Command{Publish: []Publish{s.p}}).Publish[0].Status; got != s.status {
				t.Errorf("status %d, want %d", got, s.status)
			}
			if got := r.parts(); len(got) != s.parts {
				t.Errorf("parts on disk: %v, want %d", got, s.parts)
			}
			r.sameAfterRestore()
		})
	}
}

// Parts go with whatever they belong to.
func TestNothingIsLeftOfPartsThatNobodyNeeds(t *testing.T) {
	for name, end := range map[string]func(r *replica, lane uint64, m []Range){
		"trimmed at the front": func(r *replica, _ uint64, m []Range) {
			r.confirm(1, over(m[0], m[1]))
			r.trim("a", over(m[0], m[1]))
		},
		"trimmed inside": func(r *replica, _ uint64, m []Range) {
			r.confirm(1, m[1])
			r.trim("a", m[1])
		},
		"the topic ends": func(r *replica, _ uint64, _ []Range) { r.fits(Command{End: []uint64{1}}) },
	} {
		t.Run(name, func(t *testing.T) {
			r := newReplica(t, openStore(t), 1)
			lane := r.lane()
			r.start(1, "a", Limits{})
			m := []Range{r.publish(lane, "a", 1)[0], r.large(lane, "a"), r.publish(lane, "a", 1)[0]}
			r.trim("a", over(m[0], m[2])) // all is needed
			if len(r.parts()) != 1 {
				t.Fatal("the parts of a message in a backlog are gone")
			}
			end(r, lane, m)
			if got := r.parts(); len(got) != 0 {
				t.Errorf("parts on disk: %v", got)
			}
			if dump := r.dump(); strings.Contains(dump, "\nw ") {
				t.Errorf("a message is listed that is not there:\n%s", dump)
			}
			r.sameAfterRestore()
		})
	}
	t.Run("the lane is forgotten", func(t *testing.T) {
		r := newReplica(t, openStore(t), 1)
		lane := r.lane()
		r.start(1, "a", Limits{})
		m := r.large(lane, "a")
		r.part(lane, 1, 0, "abc")
		r.part(lane, 2, 0, "abc")
		r.fits(Command{LaneForget: []uint64{lane}})
		if got := r.parts(); len(got) != 1 {
			t.Errorf("parts on disk: %v, want those of the message", got)
		}
		if got := r.rest(1, m.From, 0); got != "12345678" {
			t.Errorf("the message has %q", got)
		}
		if strings.Contains(r.dump(), "\nu ") {
			t.Error("an upload is listed that is not there")
		}
		r.sameAfterRestore()
	})
}

// A first part takes a seq. What the leader foresaw of the same command's publishes is right nevertheless.
func TestPartsComeAfterWhatWasForeseen(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	lane := r.lane()
	r.start(1, "a", Limits{})
	f := r.Forecast()
	at, _ := f.Keep(All("a"), 5)
	r.fits(Command{
		Part:    []Part{{Lane: lane, Upload: 1, Payload: []byte("part")}},
		Publish: []Publish{{Lane: lane, N: 1, Address: "a", Payload: []byte("12345")}},
		Evict:   []GiveUp{{Sub: 1, Cause: CauseMessages, Ranges: []Range{Single(at.Seq, at.Totals, 5)}}},
	})
	if c := r.cursor(1); c.GivenUp != Size(5) || c.Floor != at {
		t.Errorf("cursor %+v, want everything up to %v given up", c, at)
	}
}

func TestCheckFindsPartsOfTwo(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	lane := r.lane()
	r.start(1, "a", Limits{})
	r.large(lane, "a")
	r.part(lane, 1, 0, "abc")
	for name, damage := range map[string]func(){
		"an upload that is a message's": func() { r.lanes[lane].uploads[0].ID = r.topics[All("a")].large[0].ID },
		"an upload of nothing":          func() { r.lanes[lane].uploads[0].Bytes = 0 },
		"a message that is not there":   func() { r.topics[All("a")].large[0].number = 1000 },
	} {
		damage()
		if err := r.Check(); !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("%s: error %v, want ErrCorrupt", name, err)
		}
		r.restart()
	}
}

// A part is written once: the publish that takes an upload over moves none of its bytes.
func TestAPublishMovesNoParts(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	lane := r.lane()
	r.start(1, "a", Limits{})
	part := string(bytes.Repeat([]byte("x"), 100_000))
	for i := range uint64(5) {
		r.part(lane, 1, i*100_000, part)
	}
	r.fits(Command{Publish: []Publish{{Lane: lane, N: 1, Address: "a", Payload: []byte("head"), Upload: 1, Rest: 500_000}}})
	if r.put.bytes > 1000 {
		t.Errorf("the publish has written %s", fmt.Sprint(r.put.bytes, " bytes"))
	}
}
