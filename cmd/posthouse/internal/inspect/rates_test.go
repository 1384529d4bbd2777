package inspect

import (
	"reflect"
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

func TestRateArchiveKeepsTheHistoryOfAStoppedRouter(t *testing.T) {
	var archive rateArchive
	now := time.Now()
	merge := func(elapsed time.Duration, responses ...admin.NodeRates) (current, lastKnown []admin.NodeRates) {
		now = now.Add(elapsed)
		return archive.merge(responses, now)
	}
	b := func(rates ...float32) admin.NodeRates { return admin.NodeRates{Node: "b", In: rates, Out: rates} }
	want := func(when string, got []admin.NodeRates, rates ...float32) {
		t.Helper()
		if len(got) != 1 || got[0].Node != "b" || !slices.Equal(got[0].In, rates) || !slices.Equal(got[0].Out, rates) {
			t.Errorf("%s: got %v, want %v", when, got, rates)
		}
	}

	merge(0, b(1, 2))
	current, _ := merge(5*time.Second, b(1, 2, 3))
	want("while b runs", current, 1, 2, 3)

	_, lastKnown := merge(10 * time.Second)
	want("while b is down", lastKnown, 1, 2, 3, 0, 0)

	current, lastKnown = merge(5*time.Second, b(7))
	want("after the restart", current, 1, 2, 3, 0, 0, 7)
	if len(lastKnown) > 0 {
		t.Errorf("b has responded, but is also in %v", lastKnown)
	}

	for range 4 {
		merge(time.Second, b(7))
	}
	current, _ = merge(time.Second, b(7, 8))
	want("after frequent queries", current, 1, 2, 3, 0, 0, 7, 8)

	if _, lastKnown = merge(time.Hour - 5*time.Second); len(lastKnown[0].In) != maxRates || lastKnown[0].In[0] != 8 {
		t.Errorf("got %v, want one hour that starts with 8", lastKnown)
	}
	if _, lastKnown = merge(time.Minute); len(lastKnown) > 0 {
		t.Errorf("b is still archived after an hour: %v", lastKnown)
	}
}

func TestRestoringAnArchiveAddsOnlyOlderRates(t *testing.T) {
	var archive rateArchive
	now := time.Now()
	restore := func(rates admin.NetworkRates) { archive.restore(rates, now) }
	node := func(name string, rates ...float32) admin.NodeRates {
		return admin.NodeRates{Node: name, In: rates, Out: rates, To: map[string]admin.Rate{}}
	}

	archive.merge([]admin.NodeRates{node("a", 7)}, now)
	restore(admin.NetworkRates{
		Nodes:     []admin.NodeRates{node("a", 1, 2, 0, 0), node("too-long", slices.Repeat([]float32{1}, maxRates+1)...)},
		LastKnown: []admin.NodeRates{node("dead", 3, 0), node("without-traffic", 0, 0)},
	})
	// The second member has just restarted too, and knows less.
	restore(admin.NetworkRates{Nodes: []admin.NodeRates{node("a", 7)}})
	_, got := archive.merge(nil, now)
	if want := []admin.NodeRates{node("a", 1, 2, 0, 7), node("dead", 3, 0)}; !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestLatestRatesKeepTheArchiveCompleteUntilACrash(t *testing.T) {
	var archive rateArchive
	b, now := &Service{name: "b"}, time.Now()
	for _, total := range []uint64{0, 5, 15, 30, 50, 75} {
		b.rates.add(router.Traffic{In: router.Flow{Messages: total}}, now)
		latest, _ := b.latestRates(t.Context(), none{})
		if len(latest.In) > latestEntries {
			t.Errorf("the response has %d entries", len(latest.In))
		}
		archive.merge([]admin.NodeRates{latest}, now)
		now = now.Add(admin.RateInterval)
	}
	_, lastKnown := archive.merge(nil, now)
	if want := []float32{1, 2, 3, 4, 5, 0}; len(lastKnown) != 1 || !slices.Equal(lastKnown[0].In, want) {
		t.Errorf("got %v, want %v", lastKnown, want)
	}
}
