package backup

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

var testHeader = Header{Cluster: "c", Node: "n", Shards: 2, FeatureLevel: 1}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func openStore(t testing.TB) *storage.Store {
	s := must(storage.Open(t.Context(), storagetest.Config(t, storagetest.New(), "data")))
	t.Cleanup(func() { s.Close() })
	return s
}

func value(group uint32, key byte) []byte { return bytes.Repeat([]byte{byte(group), key}, 400<<10) }

// records keeps each write, and so each record, apart.
type records [][]byte

func (r *records) Write(b []byte) (int, error) {
	*r = append(*r, slices.Clone(b))
	return len(b), nil
}

// sample returns a backup in which group g has keys[g] keys. Every two keys make a chunk.
func sample(t testing.TB, keys ...byte) records {
	store := openStore(t)
	var out records
	w := must(NewWriter(&out, testHeader))
	for group := range testHeader.Shards + 1 {
		state := must(store.State(group))
		b := state.NewBatch()
		b.Set([]byte("small"), []byte("value"))
		for key := range keys[group] {
			b.Set([]byte{key}, value(group, key))
		}
		must(0, b.Commit(7))
		b.Close()
		e := must(state.Export(t.Context()))
		must(0, w.Group(group, e.Header()))
		for n, last := uint64(0), false; !last; n++ {
			chunk, isLast, err := e.Chunk(n)
			last = isLast
			must(0, errors.Join(err, w.Chunk(chunk)))
		}
		must(0, e.Close())
	}
	must(0, w.Finish())
	return out
}

func verify(data []byte) (Summary, error) {
	r, err := NewReader(bytes.NewReader(data))
	if err != nil {
		return Summary{}, err
	}
	return r.ReadAll(func(Chunk) error { return nil })
}

func TestBackupVerifiesAndImportsWhatWasWritten(t *testing.T) {
	keys := []byte{0, 5, 1}
	data := slices.Concat(sample(t, keys...)...)
	s, err := verify(data)
	if err != nil || s.Cluster != "c" || s.Bytes != int64(len(data)) || s.SHA256 != fmt.Sprintf("%x", sha256.Sum256(data)) {
		t.Fatalf("got %+v, %v", s, err)
	}
	store, imported := openStore(t), int64(0)
	must(0, must(NewReader(bytes.NewReader(data))).Import(t.Context(), store, func(n int) { imported += int64(n) }))
	if imported != s.DataBytes || s.DataBytes < 100*s.Bytes {
		t.Errorf("imported %d bytes of %d, which are %d when compressed", imported, s.DataBytes, s.Bytes)
	}
	for group, n := range keys {
		state := must(store.State(uint32(group)))
		for key := range n {
			if got := must(state.Get([]byte{key})); !bytes.Equal(got, value(uint32(group), key)) || state.Applied() != 7 {
				t.Errorf("group %d, key %d: wrong value, or index %d", group, key, state.Applied())
			}
		}
	}
}

func TestEveryTruncationIsDetected(t *testing.T) {
	data := slices.Concat(sample(t, 0, 0, 0)...)
	for n := range data {
		if _, err := verify(data[:n]); !errors.Is(err, ErrTruncated) {
			t.Fatalf("first %d of %d bytes: got %v", n, len(data), err)
		}
	}
}

func TestEveryFlippedBitIsDetected(t *testing.T) {
	data := slices.Concat(sample(t, 0, 0, 0)...)
	for bit := range 8 * len(data) {
		data[bit/8] ^= 1 << (bit % 8)
		if _, err := verify(data); err == nil {
			t.Fatalf("bit %d of byte %d was not detected", bit%8, bit/8)
		}
		data[bit/8] ^= 1 << (bit % 8)
	}
}

// Every record has a valid CRC here.
func TestRearrangedRecordsAreDetected(t *testing.T) {
	original := sample(t, 0, 3, 0)
	check := func(what string, r records) {
		if _, err := verify(slices.Concat(r...)); !errors.Is(err, ErrCorrupt) && !errors.Is(err, ErrTruncated) {
			t.Errorf("%s: got %v", what, err)
		}
	}
	for i := 1; i < len(original); i++ {
		check(fmt.Sprint("without record ", i), slices.Delete(slices.Clone(original), i, i+1))
		check(fmt.Sprint("repeated record ", i), slices.Insert(slices.Clone(original), i, original[i]))
		for j := 1; j < i; j++ {
			r := slices.Clone(original)
			r[i], r[j] = r[j], r[i]
			check(fmt.Sprint("swapped records ", j, i), r)
		}
	}
	check("trailing byte", append(slices.Clone(original), []byte{0}))
	// Only the SHA-256 can detect a group from another backup.
	check("mixed backups", slices.Concat(original[:2], sample(t, 0, 0, 0)[2:4], original[4:]))
}

func TestEncryptedNewerAndAbortedBackupsAreRefused(t *testing.T) {
	var aborted bytes.Buffer
	must(0, must(NewWriter(&aborted, testHeader)).Abort(errors.New("disk is full")))
	for _, c := range []struct {
		data []byte
		want error
		text string
	}{
		{[]byte("age-encryption.org/v1\n"), ErrNotBackup, "encrypted"},
		{[]byte(magic + "\x00\x00\x00\x02"), ErrNewer, "format is 2"},
		{aborted.Bytes(), ErrAborted, "disk is full"},
	} {
		if _, err := verify(c.data); !errors.Is(err, c.want) || !strings.Contains(err.Error(), c.text) {
			t.Errorf("%q: got %v, want %v with %q", c.data, err, c.want, c.text)
		}
	}
	if err := (Header{FeatureLevel: 1000, Version: "9"}).CheckFeatureLevel(); !errors.Is(err, ErrNewer) ||
		!strings.Contains(err.Error(), `supports level 1000, such as the build of Posthouse "9"`) {
		t.Errorf("feature level 1000: got %v", err)
	}
}

func TestHostileSizesAllocateLittle(t *testing.T) {
	start := slices.Clip(slices.Concat(sample(t, 0, 0, 0)[:3]...))
	// A Zstandard frame that declares 1 TiB of content.
	bomb := binary.LittleEndian.AppendUint64([]byte{0x28, 0xb5, 0x2f, 0xfd, 0xe0}, 1<<40)
	var record bytes.Buffer
	w := must(NewWriter(io.Discard, testHeader))
	w.w = &record
	must(0, w.record(kindChunk, append(w.begin(), bomb...)))
	for _, data := range [][]byte{
		binary.BigEndian.AppendUint32(append(start, byte(kindChunk)), maxChunk),
		binary.BigEndian.AppendUint32(append(start, byte(kindChunk)), 1<<32-1),
		append(start, record.Bytes()...),
	} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, err := verify(data)
		runtime.ReadMemStats(&after)
		if allocated := after.TotalAlloc - before.TotalAlloc; err == nil || allocated > 8<<20 {
			t.Errorf("allocated %d bytes, and returned %v", allocated, err)
		}
	}
}

// FuzzReader reads the input as a whole backup, and as the body of each record with a valid CRC.
func FuzzReader(f *testing.F) {
	original := sample(f, 0, 0, 0)
	f.Add(slices.Concat(original...), uint8(0))
	for i, r := range original[1:] {
		f.Add(r[recordHeadLen:len(r)-4], uint8(i+1))
	}
	w := must(NewWriter(io.Discard, testHeader))
	f.Fuzz(func(t *testing.T, data []byte, at uint8) {
		testenv.LimitCost(t, len(data))
		i := int(at) % len(original)
		if i == 0 {
			_, _ = verify(data)
			return
		}
		changed := slices.Clone(original[:i])
		w.w = &changed
		must(0, w.record(recordKind(original[i][0]), append(w.begin(), data...)))
		_, err := verify(slices.Concat(append(changed, original[i+1:]...)...))
		if same := bytes.Equal(changed[i], original[i]); same != (err == nil) {
			t.Errorf("record %d is unchanged: %t, but got %v", i, same, err)
		}
	})
}
