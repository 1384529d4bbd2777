package operations

import (
	"encoding/json"
	"math"
	"testing"
)

func TestG15ExtremeTimesEncodeAsJSON(t *testing.T) {
	for _, ms := range []int64{math.MinInt64, 253402300800000, math.MaxInt64} {
		if _, err := json.Marshal(optionalTime(ms)); err != nil {
			t.Errorf("%d: %v", ms, err)
		}
	}
}
