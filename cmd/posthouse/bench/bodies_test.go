package bench

import (
	"bytes"
	"compress/flate"
	"encoding/json"
	"testing"
)

func TestJSONBodiesCompressLikeRealOnes(t *testing.T) {
	for _, size := range []int{MinBodySize, 128, 1024} {
		bodies := JSONBodies(size)[:200]
		for _, b := range bodies {
			if len(b) != size || !json.Valid(b) {
				t.Fatalf("want %d bytes of JSON, got %d: %s", size, len(b), b)
			}
		}
		var compressed bytes.Buffer
		w, _ := flate.NewWriter(&compressed, flate.BestSpeed)
		n, _ := w.Write(bytes.Join(bodies, nil))
		w.Close()
		if ratio := float64(n) / float64(compressed.Len()); ratio < 1.5 || ratio > 6 {
			t.Errorf("bodies of %d bytes compress by a factor of %.1f, want 1.5 to 6", size, ratio)
		}
	}
}
