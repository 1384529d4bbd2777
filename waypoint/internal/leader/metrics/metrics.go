// Package metrics exports the Prometheus metrics of a shard's leader.
//
// A scrape never waits for the loop (the goroutine that owns the leader's state): the scrape reads the state machine, and the
// values that the loop has last set. The number of series is bounded, however many subscriptions there are.
//
// # Terms
//
// The Terms of package leader define epoch, loop, tick, floor and stall.
//
//   - diagnosis: the stalls (reasons why a subscription's messages do not flow) that the leader's inspector has last found. The
//     inspector runs periodically on the loop, and passes its result to Metrics.SetStalls.
//   - limit drop: a message that a retention limit has dropped (inspect.LimitDrops).
//   - seriesSelector: chooses the subscriptions that get their own Prometheus series. It is unrelated to a message selector.
package metrics

import (
	"log/slog"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Metrics holds a Leader's Prometheus metrics. Every label has a bounded number of values.
type Metrics struct {
	leading    atomic.Bool
	stalls     atomic.Pointer[map[uint64][]*pb.Stall]
	backlogs   *backlogCollector
	linked     sync.Map // the set of IDs of the subscriptions that have a link
	registered []prometheus.Collector
	registerer prometheus.Registerer
	log        *slog.Logger

	publishes    *prometheus.CounterVec
	deliveries   prometheus.Counter
	redeliveries prometheus.Counter
	Outcomes     *prometheus.CounterVec
	Dropped      *prometheus.CounterVec
	DeadLetters  *prometheus.CounterVec
	Transactions *prometheus.CounterVec
	DedupEvicted *prometheus.CounterVec
	ackSeconds   prometheus.Histogram
	batchSeconds prometheus.Histogram
	Faults       prometheus.Counter
	Unindexed    prometheus.Counter
	Pressure     prometheus.Gauge
	Full         prometheus.Gauge

	attached, inFlight prometheus.Gauge // as of the last call to Update

	// One counter for each result label of Metrics.publishes.
	stored, unmatched, refused, canceled, repeated, duplicate, deferred prometheus.Counter
}

const metricPrefix = "posthouse_leader_"

// Config holds the dependencies of one replica's Metrics.
type Config struct {
	Shard      uint32
	Machine    *shard.Machine
	Raft       clustertime.Clock
	Rates      *inspect.Rates
	MaxSeries  int                   // bounds the non-empty backlogs that get their own series; default: 1,000
	DedupBound prometheus.Collector  // exports how much of the deduplication memory bound is used
	Registerer prometheus.Registerer // if nil, the metrics are counted but not exported
	Log        *slog.Logger

	IsDeadLetterAddress func(address string) bool
}

// New creates and registers the metrics. A failed registration is only logged.
func New(cfg Config) *Metrics {
	m := &Metrics{registerer: cfg.Registerer, log: cfg.Log}
	machine := cfg.Machine
	labels := prometheus.Labels{"shard": strconv.FormatUint(uint64(cfg.Shard), 10)}
	opts := func(name, help string) prometheus.Opts {
		return prometheus.Opts{Name: metricPrefix + name, Help: help, ConstLabels: labels}
	}
	counter := func(name, help string) prometheus.Counter {
		return register(m, prometheus.NewCounter(prometheus.CounterOpts(opts(name, help))))
	}
	vec := func(name, help, label string) *prometheus.CounterVec {
		return register(m, prometheus.NewCounterVec(prometheus.CounterOpts(opts(name, help)), []string{label}))
	}
	histogram := func(name, help string, start, factor float64, n int) prometheus.Histogram {
		return register(m, prometheus.NewHistogram(prometheus.HistogramOpts{
			Name: metricPrefix + name, Help: help, ConstLabels: labels, Buckets: prometheus.ExponentialBuckets(start, factor, n),
		}))
	}
	gauge := func(name, help string) prometheus.Gauge {
		return register(m, prometheus.NewGauge(prometheus.GaugeOpts(opts(name, help))))
	}
	whileLeading := func(name, help string, value func() int) {
		register(m, prometheus.NewGaugeFunc(prometheus.GaugeOpts(opts(name, help)), func() float64 {
			if !m.leading.Load() {
				return 0
			}
			return float64(value())
		}))
	}

	m.publishes = vec("publishes_total", "Publishes processed, by result.", "result")
	m.stored = m.publishes.WithLabelValues("stored")
	m.unmatched = m.publishes.WithLabelValues("unmatched")
	m.refused = m.publishes.WithLabelValues("refused")
	m.canceled = m.publishes.WithLabelValues("canceled")
	m.repeated = m.publishes.WithLabelValues("repeated")
	m.duplicate = m.publishes.WithLabelValues("duplicate")
	m.deferred = m.publishes.WithLabelValues("deferred")
	m.DedupEvicted = vec("dedup_evicted_total",
		"Message IDs evicted before the end of their deduplication window because memory was low.", "user")
	m.deliveries = counter("deliveries_total", "Messages sent to subscribers' routers.")
	m.redeliveries = counter("redeliveries_total", "Deliveries that are marked as possible duplicates.")
	m.Outcomes = vec("outcomes_total", "Outcomes received from subscribers.", "outcome")
	m.Dropped = vec("dropped_total", "Messages dropped, by cause, summed over subscriptions.", "cause")
	m.Unindexed = counter("last_value_unindexed_total", "Messages whose last-value key was ignored because memory was low.")
	m.DeadLetters = vec("dead_letters_total",
		"Messages moved to a dead-letter address, by cause; `requeued` counts those moved back.", "cause")
	// Create the series in advance, because Prometheus cannot see the first increase of a series that did not exist before.
	for cause := model.CauseMaxMessages; cause < model.NumCauses; cause++ {
		switch cause {
		case model.CausePartitioned, model.CauseElsewhere, model.CauseRecovered, model.CauseRestored,
			model.CauseUpstream, model.CauseFarUpstream, model.CauseSuperseded, model.CauseReplaced:
			// m.Dropped never counts these causes, so they get no series.
		default:
			m.Dropped.WithLabelValues(cause.String())
		}
	}
	for _, cause := range []model.Cause{model.CauseRejected, model.CauseMaxDeliveries, model.CauseExpired, model.CauseRequeued} {
		m.DeadLetters.WithLabelValues(cause.String())
	}
	m.Transactions = vec("transactions_total",
		"Transactions that involve this shard, by result: `committed`, `refused`, or `aborted` after being prepared.", "result")
	m.ackSeconds = histogram("ack_seconds",
		"Time from sending a stored message until its consumer accepts it, if that is within the ack timeout. "+
			"It includes the wait in the consumer's prefetch buffer, and restarts at a leader change.", 0.001, 3, 15)
	m.batchSeconds = histogram("batch_seconds", "Time from proposing a batch until it is applied.", 0.0005, 2, 14)
	m.Faults = counter("faults_total", "Operations that the state machine skipped as inconsistent.")
	m.Pressure = gauge("pressure", "Disk or memory pressure: 0 none, 1 publishers are warned, 2 they are throttled, 3 they are refused.")
	m.Full = gauge("full_subscriptions", "Subscriptions that reached a backlog limit and have not yet fallen to 90% of it.")
	m.attached = gauge("attached", "Links attached to subscriptions.")
	m.inFlight = gauge("in_flight", "Deliveries that are not yet acknowledged.")
	whileLeading("leading", "1 while this replica is the leader.", func() int { return 1 })
	whileLeading("disk_limited_backlogs", "Backlogs and replay histories that are not allowed to grow because of low disk space.",
		func() int { return len(machine.DiskLimited()) })
	whileLeading("upload_bytes", "Stored bytes of partly uploaded messages.", func() int { _, n := machine.UploadUsage(); return int(n) })
	whileLeading("dedup_bytes", "Approximate memory used for deduplication.", func() int { _, n := machine.Dedup.Usage(); return int(n) })
	whileLeading("transactions_in_doubt", "Prepared transactions that wait for the decision of another shard.",
		func() int { n, _ := machine.Transactions.Usage(); return n })
	whileLeading("transactions_finishing", "Transactions that this shard has committed and other shards have yet to confirm.",
		func() int { _, n := machine.Transactions.Usage(); return n })
	register(m, cfg.DedupBound)
	m.backlogs = register(m, newBacklogCollector(cfg, m, labels))
	return m
}

// register registers c, if there is a Registerer, and returns it.
func register[C prometheus.Collector](m *Metrics, c C) C {
	if m.registerer == nil {
		return c
	}
	if err := m.registerer.Register(c); err != nil {
		m.log.Error("cannot register metric", "error", err)
	} else {
		m.registered = append(m.registered, c)
	}
	return c
}

// Close unregisters the metrics.
func (m *Metrics) Close() {
	for _, c := range m.registered {
		m.registerer.Unregister(c)
	}
}

// SetLeading records that this replica has become the leader or has stopped leading, and resets the gauges.
func (m *Metrics) SetLeading(leading bool) {
	m.linked.Clear()
	m.leading.Store(leading)
	m.stalls.Store(nil)
	for _, g := range []prometheus.Gauge{m.Pressure, m.Full, m.attached, m.inFlight} {
		g.Set(0)
	}
}

// Update sets the gauges for links and for unacknowledged deliveries. The leader's loop pushes these numbers, so that a scrape
// never has to wait for the loop.
func (m *Metrics) Update(links, inFlight int) {
	m.attached.Set(float64(links))
	m.inFlight.Set(float64(inFlight))
}

// SetStalls sets, by subscription, the stalls (the reasons why messages do not flow) that a scrape cannot derive from the state
// machine. It takes ownership of the map.
func (m *Metrics) SetStalls(stalls map[uint64][]*pb.Stall) { m.stalls.Store(&stalls) }

// OmittedBacklogs returns how many non-empty backlogs would get no series in a scrape. The oldest IdleSeries subscriptions always
// get a series, and so do up to Config.MaxSeries other non-empty backlogs. OmittedBacklogs visits all subscriptions.
func (m *Metrics) OmittedBacklogs() int {
	seen, waiting := 0, 0
	for cur := range m.backlogs.machine.CursorsExcept(func(uint64, bool) bool { return seen >= IdleSeries }) {
		if cur.IsHistory() || cur.Status.Removed {
			continue
		}
		if seen >= IdleSeries && cur.Backlog.Messages > 0 {
			waiting++
		}
		seen++
	}
	return max(waiting-m.backlogs.selector.maxSeries, 0)
}

// Published counts the publish p in publishes_total. s is the status with which the state machine has applied p.
func (m *Metrics) Published(p *shard.StreamPublish, s shard.PublishStatus) {
	switch {
	case s == shard.StatusStored:
		m.stored.Inc()
	case s == shard.StatusNoSubscribers:
		m.unmatched.Inc()
	case s == shard.StatusDuplicate:
		m.duplicate.Inc()
	case s == shard.StatusNotice:
		// The item is a forwarding rule's notice and not a message, so it is not counted.
	case s == shard.StatusRefused && p.Decision == shard.DecisionVoid:
		m.canceled.Inc()
	case s == shard.StatusRefused && model.Reason(p.Refusal.GetReason()) == model.ReasonDeferred:
		m.deferred.Inc()
	case s == shard.StatusRefused:
		m.refused.Inc()
	default:
		// Each router numbers its publishes in a stream. The state machine ignored this publish because its number was already
		// used or skips ahead, or because the stream does not exist.
		m.repeated.Inc()
	}
}

// TransactionEnded counts a transaction that was committed, or aborted after it was prepared.
func (m *Metrics) TransactionEnded(committed bool) {
	result := "aborted"
	if committed {
		result = "committed"
	}
	m.Transactions.WithLabelValues(result).Inc()
}

// Delivered counts a message that was sent to a router.
func (m *Metrics) Delivered(redelivered bool) {
	m.deliveries.Inc()
	if redelivered {
		m.redeliveries.Inc()
	}
}

// Accepted records the milliseconds from sending a message until the consumer accepted the message.
func (m *Metrics) Accepted(millis int64) {
	m.ackSeconds.Observe(float64(max(millis, 0)) / 1000) // millis is negative if the wall clock was set back
}

// BatchApplied records the time from the proposal of a command until it was applied.
func (m *Metrics) BatchApplied(elapsed time.Duration) {
	m.batchSeconds.Observe(elapsed.Seconds())
}

// SetLinked records whether a subscription has a link. A scrape needs this to derive the stalls of the subscriptions that are not
// in the map passed to SetStalls.
func (m *Metrics) SetLinked(sub uint64, isLinked bool) {
	if isLinked {
		m.linked.Store(sub, nil)
	} else {
		m.linked.Delete(sub)
	}
}

func (m *Metrics) hasLink(sub uint64) bool {
	_, ok := m.linked.Load(sub)
	return ok
}
