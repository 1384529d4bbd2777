package leader

import (
	"log/slog"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// metrics holds a Leader's Prometheus metrics. All labels have bounded cardinality; see seriesSelector for
// subscriptions.
type metrics struct {
	leading    atomic.Bool
	stalls     atomic.Pointer[map[uint64][]*pb.Stall]
	registered []prometheus.Collector
	registerer prometheus.Registerer
	log        *slog.Logger

	publishes     *prometheus.CounterVec
	deliveries    prometheus.Counter
	redeliveries  prometheus.Counter
	outcomes      *prometheus.CounterVec
	dropped       *prometheus.CounterVec
	deadLetters   *prometheus.CounterVec
	transactions  *prometheus.CounterVec
	dedupEvicted  *prometheus.CounterVec
	batchSeconds  prometheus.Histogram
	batchMessages prometheus.Histogram
	batchBytes    prometheus.Histogram
	overloads     prometheus.Counter
	faults        prometheus.Counter
	trimmed       prometheus.Counter
	pressure      prometheus.Gauge
	full          prometheus.Gauge

	sessions, attached, queuedBytes, inFlight, cacheBytes prometheus.Gauge // as of the last tick

	stored, unmatched, refused, canceled, repeated, duplicate, deferred prometheus.Counter // the series of publishes
}

const metricPrefix = "posthouse_leader_"

// metricsConfig is what the metrics of one replica need.
type metricsConfig struct {
	Shard      uint32
	Machine    *shard.Machine
	Raft       Clock
	Rates      *rates
	Registerer prometheus.Registerer // if nil, the metrics are counted but not exported
	Log        *slog.Logger
}

// newMetrics creates and registers the metrics. It logs those that it cannot register.
func newMetrics(cfg metricsConfig) *metrics {
	m := &metrics{registerer: cfg.Registerer, log: cfg.Log}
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
	m.dedupEvicted = vec("dedup_evicted_total", "Message IDs forgotten before the end of their window, for lack of memory.", "user")
	m.deliveries = counter("deliveries_total", "Messages sent to subscribers' routers.")
	m.redeliveries = counter("redeliveries_total", "Deliveries flagged as possibly seen before.")
	m.outcomes = vec("outcomes_total", "Outcomes received from subscribers.", "outcome")
	m.dropped = vec("dropped_total", "Messages dropped, by cause, summed over subscriptions.", "cause")
	m.deadLetters = vec("dead_letters_total",
		"Messages moved to a dead-letter address, by cause; `requeued` counts those moved back.", "cause")
	// Prometheus cannot see the first increase of a series that did not exist before.
	for cause := model.CauseMaxMessages; cause < model.NumCauses; cause++ {
		switch cause {
		case model.CausePartitioned, model.CauseElsewhere, model.CauseRecovered, model.CauseRestored: // never counted here
		default:
			m.dropped.WithLabelValues(cause.String())
		}
	}
	for _, cause := range []model.Cause{model.CauseRejected, model.CauseMaxDeliveries, model.CauseExpired, model.CauseRequeued} {
		m.deadLetters.WithLabelValues(cause.String())
	}
	m.transactions = vec("transactions_total",
		"Transactions that involve this shard, by result: `committed`, `refused`, or `aborted` after being prepared.", "result")
	m.batchSeconds = histogram("batch_seconds", "Time from proposing a batch until it is applied.", 0.0005, 2, 14)
	m.batchMessages = histogram("batch_messages", "Publishes per batch.", 1, 4, 9)
	m.batchBytes = histogram("batch_bytes", "Encoded size of a batch.", 256, 4, 8)
	m.overloads = counter("overloads_total", "Proposals that were retried because Raft was overloaded.")
	m.faults = counter("faults_total", "Operations that the state machine skipped as inconsistent.")
	m.trimmed = counter("trimmed_bytes_total", "Bytes of messages deleted because no subscription needs them.")
	m.pressure = gauge("pressure", "Disk or memory pressure: 0 none, 1 publishers are warned, 2 throttled, 3 refused.")
	m.full = gauge("full_subscriptions", "Subscriptions that reached a backlog limit and have not yet fallen to 90% of it.")
	m.sessions = gauge("sessions", "Open sessions with routers.")
	m.attached = gauge("attached", "Links attached to subscriptions.")
	m.queuedBytes = gauge("queued_bytes", "Bytes of publishes that wait for a batch.")
	m.inFlight = gauge("in_flight", "Deliveries that are not yet acknowledged.")
	m.cacheBytes = gauge("cache_bytes", "Size of the cache of recently stored messages.")
	whileLeading("leading", "1 while this replica is the leader.", func() int { return 1 })
	whileLeading("disk_limited_backlogs", "Backlogs and histories that may not grow, because the disks are short.",
		func() int { return len(machine.DiskLimited()) })
	whileLeading("publish_streams", "Publish streams of routers.", func() int { return len(machine.Streams()) })
	whileLeading("uploads", "Large messages that are partly uploaded.", func() int { n, _ := machine.UploadUsage(); return n })
	whileLeading("upload_bytes", "Stored bytes of partly uploaded messages.", func() int { _, n := machine.UploadUsage(); return int(n) })
	whileLeading("dedup_messages", "Message IDs remembered for deduplication.", func() int { n, _ := machine.Dedup.Usage(); return n })
	whileLeading("dedup_bytes", "Approximate memory used for deduplication.", func() int { _, n := machine.Dedup.Usage(); return int(n) })
	whileLeading("transactions_in_doubt", "Prepared transactions that wait for the decision of another shard.",
		func() int { n, _ := machine.Transactions.Usage(); return n })
	whileLeading("transactions_finishing", "Transactions that this shard has committed and other shards have yet to confirm.",
		func() int { _, n := machine.Transactions.Usage(); return n })
	register(m, newBacklogCollector(cfg, m, labels))
	return m
}

// register registers c, if there is a Registerer, and returns it.
func register[C prometheus.Collector](m *metrics, c C) C {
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

func (m *metrics) close() {
	for _, c := range m.registered {
		m.registerer.Unregister(c)
	}
}

func (m *metrics) setLeading(leading bool) {
	m.leading.Store(leading)
	m.stalls.Store(nil)
	for _, g := range []prometheus.Gauge{m.pressure, m.full, m.sessions, m.attached, m.queuedBytes, m.inFlight, m.cacheBytes} {
		g.Set(0)
	}
}

// loopUsage is the state that only the loop may read.
type loopUsage struct {
	Sessions    int
	Links       int
	InFlight    int   // deliveries
	QueuedBytes int64 // of publishes that wait for a batch
	CacheBytes  int64
}

// update copies the state of the loop, so that a scrape never waits for the loop.
func (m *metrics) update(u loopUsage) {
	m.sessions.Set(float64(u.Sessions))
	m.attached.Set(float64(u.Links))
	m.queuedBytes.Set(float64(u.QueuedBytes))
	m.inFlight.Set(float64(u.InFlight))
	m.cacheBytes.Set(float64(u.CacheBytes))
}

// setStalls takes ownership of the stalls, by subscription, that a scrape cannot derive from the state machine.
func (m *metrics) setStalls(stalls map[uint64][]*pb.Stall) { m.stalls.Store(&stalls) }

func (m *metrics) published(p *shard.StreamPublish, s shard.PublishStatus) {
	switch {
	case s == shard.StatusStored:
		m.stored.Inc()
	case s == shard.StatusNoSubscribers:
		m.unmatched.Inc()
	case s == shard.StatusDuplicate:
		m.duplicate.Inc()
	case s == shard.StatusRefused && p.Decision == shard.DecisionVoid:
		m.canceled.Inc()
	case s == shard.StatusRefused && model.Reason(p.Refusal.GetReason()) == model.ReasonDeferred:
		m.deferred.Inc()
	case s == shard.StatusRefused:
		m.refused.Inc()
	default:
		m.repeated.Inc()
	}
}

func (m *metrics) transactionEnded(committed bool) {
	result := "aborted"
	if committed {
		result = "committed"
	}
	m.transactions.WithLabelValues(result).Inc()
}

func (m *metrics) delivered(redelivered bool) {
	m.deliveries.Inc()
	if redelivered {
		m.redeliveries.Inc()
	}
}

func (m *metrics) batchApplied(elapsed time.Duration, publishes, size int) {
	m.batchSeconds.Observe(elapsed.Seconds())
	m.batchMessages.Observe(float64(publishes))
	m.batchBytes.Observe(float64(size))
}
