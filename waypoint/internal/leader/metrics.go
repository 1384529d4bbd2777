package leader

import (
	"strconv"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
	"github.com/posthouse/posthouse/waypoint/model"
)

// metrics holds a Leader's Prometheus metrics. All labels have bounded cardinality; see backlogCollector for
// subscriptions.
type metrics struct {
	l          *Leader
	leading    atomic.Bool
	status     atomic.Pointer[Status] // as of the last tick, so that a scrape never waits for the loop
	stalls     atomic.Pointer[map[uint64][]*pb.Stall]
	registered []prometheus.Collector
	registerer prometheus.Registerer

	publishes     *prometheus.CounterVec
	deliveries    prometheus.Counter
	redeliveries  prometheus.Counter
	outcomes      *prometheus.CounterVec
	dropped       *prometheus.CounterVec
	deadLetters   *prometheus.CounterVec
	batchSeconds  prometheus.Histogram
	batchMessages prometheus.Histogram
	batchBytes    prometheus.Histogram
	overloads     prometheus.Counter
	faults        prometheus.Counter
	trimmed       prometheus.Counter
	pressure      prometheus.Gauge
	full          prometheus.Gauge

	stored, unmatched, refused, canceled, repeated, duplicate prometheus.Counter // the series of publishes
}

func newMetrics(l *Leader) *metrics {
	labels := prometheus.Labels{"shard": strconv.FormatUint(uint64(l.cfg.Shard), 10)}
	opts := func(s, help string) prometheus.Opts {
		return prometheus.Opts{Namespace: "posthouse", Subsystem: "leader", Name: s, Help: help, ConstLabels: labels}
	}
	counter := func(s, help string) prometheus.Counter {
		return prometheus.NewCounter(prometheus.CounterOpts(opts(s, help)))
	}
	vec := func(s, help, label string) *prometheus.CounterVec {
		return prometheus.NewCounterVec(prometheus.CounterOpts(opts(s, help)), []string{label})
	}
	histogram := func(s, help string, start, factor float64, n int) prometheus.Histogram {
		o := opts(s, help)
		return prometheus.NewHistogram(prometheus.HistogramOpts{Namespace: o.Namespace, Subsystem: o.Subsystem, Name: o.Name,
			Help: o.Help, ConstLabels: labels, Buckets: prometheus.ExponentialBuckets(start, factor, n)})
	}
	m := &metrics{
		l: l, registerer: l.cfg.Registerer,
		publishes:    vec("publishes_total", "Publishes processed, by result.", "result"),
		deliveries:   counter("deliveries_total", "Messages sent to subscribers' routers."),
		redeliveries: counter("redeliveries_total", "Deliveries flagged as possibly seen before."),
		outcomes:     vec("outcomes_total", "Outcomes received from subscribers.", "outcome"),
		dropped:      vec("dropped_total", "Messages dropped, by cause, summed over subscriptions.", "cause"),
		deadLetters: vec("dead_letters_total",
			"Messages moved to a dead-letter address, by cause; `requeued` counts those moved back.", "cause"),
		batchSeconds:  histogram("batch_seconds", "Time from proposing a batch until it is applied.", 0.0005, 2, 14),
		batchMessages: histogram("batch_messages", "Publishes per batch.", 1, 4, 9),
		batchBytes:    histogram("batch_bytes", "Encoded size of a batch.", 256, 4, 8),
		overloads:     counter("overloads_total", "Proposals that were retried because Raft was overloaded."),
		faults:        counter("faults_total", "Operations that the state machine skipped as inconsistent."),
		trimmed:       counter("trimmed_bytes_total", "Bytes of messages deleted because no subscription needs them."),
		pressure: prometheus.NewGauge(prometheus.GaugeOpts(opts("pressure",
			"Disk or memory pressure: 0 none, 1 publishers are warned, 2 throttled, 3 refused."))),
	}
	m.full = prometheus.NewGauge(prometheus.GaugeOpts(opts("full_subscriptions",
		"Subscriptions that reached a backlog limit and have not yet fallen to 90% of it.")))
	m.status.Store(new(Status))
	m.stored, m.unmatched = m.publishes.WithLabelValues("stored"), m.publishes.WithLabelValues("unmatched")
	m.refused, m.canceled = m.publishes.WithLabelValues("refused"), m.publishes.WithLabelValues("canceled")
	m.repeated, m.duplicate = m.publishes.WithLabelValues("repeated"), m.publishes.WithLabelValues("duplicate")
	gauge := func(s, help string, f func() float64) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts(opts(s, help)), func() float64 {
			if !m.leading.Load() {
				return 0
			}
			return f()
		})
	}
	stalls := newStallMetrics(l.cfg.Machine, l.cfg.Raft, &m.stalls, labels)
	m.register(
		m.publishes, m.deliveries, m.redeliveries, m.outcomes, m.dropped, m.deadLetters,
		m.batchSeconds, m.batchMessages, m.batchBytes, m.overloads, m.faults, m.trimmed, m.pressure, m.full,
		gauge("leading", "1 while this replica is the leader.", func() float64 { return 1 }),
		newBacklogCollector(l.cfg.Machine, l.cfg.Raft, m.leading.Load, &l.rates, stalls, labels),
		gauge("publish_streams", "Publish streams of routers.", func() float64 { return float64(len(l.cfg.Machine.Streams())) }),
		gauge("sessions", "Open sessions with routers.", func() float64 { return float64(m.status.Load().Sessions) }),
		gauge("attached", "Links attached to subscriptions.", func() float64 { return float64(m.status.Load().Attached) }),
		gauge("queued_bytes", "Bytes of publishes that wait for a batch.", func() float64 { return float64(m.status.Load().QueuedBytes) }),
		gauge("uploads", "Large messages that are partly uploaded.",
			func() float64 { n, _ := l.cfg.Machine.UploadUsage(); return float64(n) }),
		gauge("upload_bytes", "Stored bytes of partly uploaded messages.",
			func() float64 { _, bytes := l.cfg.Machine.UploadUsage(); return float64(bytes) }),
		gauge("dedup_messages", "Message IDs remembered for deduplication.",
			func() float64 { n, _ := l.cfg.Machine.Dedup.Usage(); return float64(n) }),
		gauge("dedup_bytes", "Approximate memory used for deduplication.",
			func() float64 { _, bytes := l.cfg.Machine.Dedup.Usage(); return float64(bytes) }),
		gauge("in_flight", "Deliveries that are not yet acknowledged.", func() float64 { return float64(m.status.Load().Unacked) }),
		gauge("cache_bytes", "Size of the cache of recently stored messages.",
			func() float64 { return float64(m.status.Load().CacheBytes) }),
	)
	return m
}

func (m *metrics) register(list ...prometheus.Collector) {
	if m.registerer == nil {
		return
	}
	for _, c := range list {
		if err := m.registerer.Register(c); err != nil {
			m.l.log.Error("cannot register metric", "error", err)
			continue
		}
		m.registered = append(m.registered, c)
	}
}

func (m *metrics) close() {
	for _, c := range m.registered {
		m.registerer.Unregister(c)
	}
}

func (m *metrics) setLeading(leading bool) {
	m.leading.Store(leading)
	m.pressure.Set(0)
	m.full.Set(0)
	m.status.Store(new(Status))
	m.stalls.Store(nil)
}

func (m *metrics) tick(s Status) { m.status.Store(&s) }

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
	case s == shard.StatusRefused:
		m.refused.Inc()
	default:
		m.repeated.Inc()
	}
}

func (m *metrics) delivered(redelivered bool) {
	m.deliveries.Inc()
	if redelivered {
		m.redeliveries.Inc()
	}
}

func (m *metrics) outcome(o *rpc.OutcomeItem) { m.outcomes.WithLabelValues(o.State.String()).Inc() }

func (m *metrics) moved(cause model.Cause) { m.deadLetters.WithLabelValues(cause.String()).Inc() }

func (m *metrics) batchApplied(elapsed time.Duration, publishes, size int) {
	m.batchSeconds.Observe(elapsed.Seconds())
	m.batchMessages.Observe(float64(publishes))
	m.batchBytes.Observe(float64(size))
}
