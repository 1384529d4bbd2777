package inspect

import (
	"context"
	"math"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Rates returns the recent rates of all interior routers. Edge routers count as their clients.
func (s *Service) Rates(ctx context.Context) (admin.NetworkRates, error) {
	return atInterior(ctx, s, opRates, none{}, s.networkRates)
}

func (s *Service) networkRates(ctx context.Context, _ none) (out admin.NetworkRates, err error) {
	ctx, cancel := context.WithTimeout(ctx, detailsTimeout)
	defer cancel()
	out.Nodes, out.Unreachable = callInterior[admin.NodeRates](ctx, s, opLocalRates)
	return out, nil
}

func (s *Service) localRates(context.Context, none) (admin.NodeRates, error) {
	rates := s.rates.get()
	rates.Node = s.name
	return rates, nil
}

// maxRates is the number of entries that cover an hour.
const maxRates = int(time.Hour / admin.RateInterval)

// rateHistory turns this router's counters into the rates of the last hour. It is safe for concurrent use.
type rateHistory struct {
	mu    sync.Mutex
	last  router.Traffic
	at    time.Time // of last; zero before the first sample
	rates admin.NodeRates
}

// add records a sample. If samples were missed, their entries get the average rate, so that older entries keep their
// times.
func (h *rateHistory) add(t router.Traffic, now time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	last, elapsed, first := h.last, now.Sub(h.at), h.at.IsZero()
	h.last = t
	h.at = now
	h.rates.Connections = t.Connections
	h.rates.To = map[string]admin.Rate{}
	if first || elapsed <= 0 {
		return
	}
	rate := func(before, after uint64) float64 {
		// The counters of a neighbor restart with its connection.
		return math.Round(float64(after-min(before, after))/elapsed.Seconds()*10) / 10
	}
	for range min(max(int(elapsed.Round(admin.RateInterval)/admin.RateInterval), 1), maxRates) {
		h.rates.In = append(h.rates.In, float32(rate(last.In.Messages, t.In.Messages)))
		h.rates.Out = append(h.rates.Out, float32(rate(last.Out.Messages, t.Out.Messages)))
	}
	excess := max(len(h.rates.In)-maxRates, 0)
	h.rates.In = h.rates.In[excess:]
	h.rates.Out = h.rates.Out[excess:]
	for name, flow := range t.To {
		h.rates.To[name] = admin.Rate{Messages: rate(last.To[name].Messages, flow.Messages), Bytes: rate(last.To[name].Bytes, flow.Bytes)}
	}
}

// get returns the rates. The caller must not modify the map in them.
func (h *rateHistory) get() admin.NodeRates {
	h.mu.Lock()
	defer h.mu.Unlock()
	rates := h.rates
	rates.In, rates.Out = append([]float32{}, rates.In...), append([]float32{}, rates.Out...)
	return rates
}
