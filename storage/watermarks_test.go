package storage

import (
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
)

func TestWatermarksSurviveARoundTripAndTruncationIsDetected(t *testing.T) {
	want := watermarkSet{
		groups: map[uint32]watermark{
			0:         {generation: 1, index: 2, term: 3, current: 4, applied: 5},
			1<<32 - 1: {index: 1 << 63},
		},
		manifest: manifestWatermark{name: "MANIFEST-000012", size: 345},
	}
	b := want.encode()
	if got, err := decodeWatermarks(b); err != nil || !got.equal(want) {
		t.Fatalf("%+v %v", got, err)
	}
	for i := range b {
		if _, err := decodeWatermarks(b[:i]); err == nil {
			t.Fatalf("truncation at %d was not detected", i)
		}
	}
}

func TestWatermarkComparesTermBeforeIndex(t *testing.T) {
	m := watermark{index: 10, term: 5}
	for _, c := range []struct {
		index, term uint64
		short       bool
	}{{10, 5, false}, {11, 5, false}, {9, 5, true}, {3, 6, false}, {99, 4, true}, {0, 0, true}} {
		if m.exceeds(c.index, c.term) != c.short {
			t.Errorf("%+v against %+v: %v", c, m, !c.short)
		}
	}
}

// Emptying a log resets its watermark.
func TestEmptiedLogResetsWatermark(t *testing.T) {
	cfg := testConfig(vfs.NewCrashableMem(), "d")
	s := openTest(t, cfg)
	must(t, s.Log(1).Append(run(1, 9, 0)))
	must(t, s.updateWatermarks())
	must(t, s.Log(1).TruncateBefore(10))
	if m := s.watermarks.get(1); m != (watermark{}) {
		t.Fatalf("%+v", m)
	}
	must(t, s.Close())
	s = openTest(t, cfg)
	must(t, s.Log(1).Damage())
	must(t, s.Close())
}
