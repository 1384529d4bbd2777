package inspect

import (
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestRateHistoryFillsPausesAndKeepsOneHour(t *testing.T) {
	var h rateHistory
	now := time.Now()
	add := func(elapsed time.Duration, in, toNeighbor uint64) admin.NodeRates {
		now = now.Add(elapsed)
		h.add(router.Traffic{In: router.Flow{Messages: in}, To: map[string]router.Flow{"b": {Bytes: toNeighbor}}}, now)
		return h.get()
	}
	add(0, 1000, 0)
	if got := add(5*time.Second, 1050, 500); !slices.Equal(got.In, []float32{10}) || got.To["b"].Bytes != 100 {
		t.Errorf("got %+v", got)
	}
	// The process was paused, and the neighbor has reconnected.
	if got := add(15*time.Second, 1080, 20); !slices.Equal(got.In, []float32{10, 2, 2, 2}) || got.To["b"].Bytes != 0 {
		t.Errorf("got %+v", got)
	}
	if got := add(time.Hour-5*time.Second, 1080, 20); len(got.In) != 720 || got.In[0] != 2 || got.In[1] != 0 {
		t.Errorf("got %d rates that start with %v, want one hour", len(got.In), got.In[:2])
	}
}
