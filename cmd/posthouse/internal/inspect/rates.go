package inspect

import (
	"context"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Rates returns the recent message rates of all interior routers. An edge router counts as a client of its interior router.
//
// Each router samples its counters every admin.RateInterval (5 s), and keeps an hour of rates in its rateHistory, with one entry
// per interval. That history is lost when the router stops, so each member copies all histories into its rateArchive: the latest
// entries after every interval, and everything once a minute. A member that restarts restores its archive from the other members.
func (s *Service) Rates(ctx context.Context) (admin.NetworkRates, error) {
	return atInterior(ctx, s, opRates, none{}, s.networkRates)
}

func (s *Service) networkRates(ctx context.Context, _ none) (out admin.NetworkRates, err error) {
	ctx, cancel := context.WithTimeout(ctx, detailsTimeout)
	defer cancel()
	out.Nodes, out.Unreachable = callInterior[admin.NodeRates](ctx, s, opLocalRates)
	out.Nodes, out.LastKnown = s.archive.merge(out.Nodes, time.Now())
	return out, nil
}

func (s *Service) localRates(context.Context, none) (admin.NodeRates, error) {
	rates := s.rates.get()
	rates.Node = s.name
	return rates, nil
}

// latestEntries is the number of entries in a response to opLatestRates. Consecutive responses overlap, so that a lost response
// leaves no gap.
const latestEntries = 3

// latestRates returns only the end of this router's history, which is cheap enough to request after every sample.
func (s *Service) latestRates(context.Context, none) (admin.NodeRates, error) {
	rates := s.rates.get()
	first := max(len(rates.In)-latestEntries, 0)
	return admin.NodeRates{Node: s.name, In: rates.In[first:], Out: rates.Out[first:]}, nil
}

// sampleDelay is how long a member waits for the routers to take their samples, before it copies their rates.
const sampleDelay = time.Second

// afterSamples calls f once per interval, until the Service is closed. All routers take their samples at the multiples of
// admin.RateInterval. A copy that was requested at the same moment could lack the new sample, and could then replace a newer copy in
// the archive. So each call is delayed by sampleDelay.
func (s *Service) afterSamples(interval time.Duration, f func()) {
	tick.Every(s.ctx, interval, func() {
		if tick.Sleep(s.ctx, sampleDelay) {
			f()
		}
	})
}

// archiveLatestRates copies the latest entries of all routers into the archive. With only the full copy every archiveInterval,
// the archive could lack a router's last minute before a crash, and the router's traffic would appear to have stopped early.
func (s *Service) archiveLatestRates() {
	ctx, cancel := context.WithTimeout(s.ctx, detailsTimeout)
	defer cancel()
	responses, _ := callInterior[admin.NodeRates](ctx, s, opLatestRates)
	s.archive.merge(responses, time.Now())
}

// restoreArchive copies the archive of each other member once, as soon as that member is connected. One member's archive is not
// enough, because that member may have just restarted too. After an hour, the rates from before this node's start have expired,
// so restoreArchive stops waiting for the remaining members.
func (s *Service) restoreArchive() {
	ctx, cancel := context.WithTimeout(s.ctx, time.Hour)
	defer cancel()
	copied := map[string]bool{s.name: true}
	for done := false; !done && tick.Sleep(ctx, time.Second); {
		var view admin.Cluster
		s.cfg.Waypoint.DescribeCluster(&view)
		connected := s.router.Connected()
		done = len(view.Nodes) > 0 // the list is empty until this node has joined the cluster
		for _, m := range view.Nodes {
			if connected[m.Name] && !copied[m.Name] {
				if response, err := call[admin.NetworkRates](ctx, s, m.Name, opRates, none{}); err == nil {
					s.archive.restore(response, time.Now())
					copied[m.Name] = true
				}
			}
			done = done && copied[m.Name]
		}
	}
}

// maxRates is the number of entries that cover an hour.
const maxRates = int(time.Hour / admin.RateInterval)

// rateHistory turns this router's counters into the rates of the last hour. It is safe for concurrent use.
type rateHistory struct {
	mu    sync.Mutex
	last  router.Traffic
	at    time.Time // time of the last sample; zero before the first
	rates admin.NodeRates
}

// add records a sample of the counters. Entries have no timestamps, so there must be exactly one entry per admin.RateInterval
// (5 s). If samples were missed, add fills their entries with the average rate. For example, a sample 15 s after the previous
// sample appends three equal entries.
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
		// A neighbor's counters restart when the neighbor reconnects, so a counter can decrease. The rate is then 0.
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

// get returns the rates. The caller must not modify the map To.
func (h *rateHistory) get() admin.NodeRates {
	h.mu.Lock()
	defer h.mu.Unlock()
	rates := h.rates
	rates.In, rates.Out = append([]float32{}, rates.In...), append([]float32{}, rates.Out...)
	return rates
}

// archiveInterval is how often a member copies the whole history of all routers. That copy fills in what archiveLatestRates
// has missed, for example during a partition.
const archiveInterval = time.Minute

// rateArchive keeps a copy of each router's rates, because a router keeps its history only in memory and loses the history when
// it stops. A rateArchive is safe for concurrent use.
type rateArchive struct {
	mu     sync.Mutex
	byNode map[string]archivedRates
}

type archivedRates struct {
	in, out  []float32
	received time.Time
}

// merge archives the routers' responses, and returns two lists. The first holds the responses, extended with older archived
// rates, such as those from before a restart. The second holds the archived rates of the routers that have not responded.
func (a *rateArchive) merge(responses []admin.NodeRates, now time.Time) (current, lastKnown []admin.NodeRates) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.byNode == nil {
		a.byNode = map[string]archivedRates{}
	}
	maps.DeleteFunc(a.byNode, func(_ string, r archivedRates) bool { return now.Sub(r.received) > time.Hour })
	silent := maps.Clone(a.byNode)
	current = slices.Clone(responses)
	for i := range current {
		n := &current[i]
		if old, exists := a.byNode[n.Node]; exists {
			in, out := old.asOf(now)
			n.In = overlay(in, n.In)
			n.Out = overlay(out, n.Out)
		}
		a.byNode[n.Node] = archivedRates{in: n.In, out: n.Out, received: now}
		delete(silent, n.Node)
	}
	for _, node := range slices.Sorted(maps.Keys(silent)) {
		in, out := silent[node].asOf(now)
		lastKnown = append(lastKnown, admin.NodeRates{Node: node, In: in, Out: out, To: map[string]admin.Rate{}})
	}
	return current, lastKnown
}

// restore extends the archived rates backwards with the older entries from another member's archive.
func (a *rateArchive) restore(peer admin.NetworkRates, now time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.byNode == nil {
		a.byNode = map[string]archivedRates{}
	}
	positive := func(rate float32) bool { return rate > 0 }
	for _, n := range slices.Concat(peer.Nodes, peer.LastKnown) {
		// Skip a router without traffic. Otherwise each restart would renew the entry of a router that was removed long ago.
		hasTraffic := slices.ContainsFunc(n.In, positive) || slices.ContainsFunc(n.Out, positive)
		if !hasTraffic || max(len(n.In), len(n.Out)) > maxRates {
			continue
		}
		if own, exists := a.byNode[n.Node]; exists {
			in, out := own.asOf(now)
			n.In, n.Out = overlay(n.In, in), overlay(n.Out, out)
		}
		a.byNode[n.Node] = archivedRates{in: n.In, out: n.Out, received: now}
	}
}

// asOf returns the rates of the hour before now, with a zero for each interval since r.received.
func (r archivedRates) asOf(now time.Time) (in, out []float32) {
	// Count the interval boundaries that have passed since r.received, instead of rounding the elapsed time. Each merge resets
	// r.received, so with frequent merges the rounded time would always be 0, and the entries would never age.
	elapsed := now.Truncate(admin.RateInterval).Sub(r.received.Truncate(admin.RateInterval))
	zeros := make([]float32, min(max(int(elapsed/admin.RateInterval), 0), maxRates))
	extend := func(rates []float32) []float32 {
		rates = append(slices.Clone(rates), zeros...)
		return rates[max(len(rates)-maxRates, 0):]
	}
	return extend(r.in), extend(r.out)
}

// overlay extends a recent series backwards with entries from an old series. Both series must end at the current time.
func overlay(old, recent []float32) []float32 {
	earlier := max(len(old)-len(recent), 0)
	return append(old[:earlier:earlier], recent...)
}
