package storage

import (
	"github.com/cockroachdb/pebble/v2"
	"github.com/posthouse/posthouse/storage/internal/disk"
	"github.com/prometheus/client_golang/prometheus"
)

const metricPrefix = "posthouse_storage_"

var diskBuckets = prometheus.ExponentialBuckets(50e-6, 2, 18) // 50 us to 6.5 s

// metrics holds the Store's Prometheus metrics. Label values come from fixed sets: "log" or "state", or a file class.
type metrics struct {
	all        []prometheus.Collector // the collectors behind the fields below
	registered []prometheus.Collector

	byClass              []prometheus.Observer // fsync durations, indexed by disk.Class
	append, apply        prometheus.Observer
	logBytes, stateBytes prometheus.Counter
	stalls               prometheus.Counter

	slow, hanging prometheus.Counter
	scrubbed      prometheus.Gauge // time of the last successful scrub
}

func newMetrics() *metrics {
	m := &metrics{}
	histogram := func(name, help, label string) *prometheus.HistogramVec {
		h := prometheus.NewHistogramVec(prometheus.HistogramOpts{Name: metricPrefix + name, Help: help, Buckets: diskBuckets},
			[]string{label})
		m.all = append(m.all, h)
		return h
	}
	counters := func(name, help string, labels ...string) *prometheus.CounterVec {
		c := prometheus.NewCounterVec(prometheus.CounterOpts{Name: metricPrefix + name, Help: help}, labels)
		m.all = append(m.all, c)
		return c
	}
	counter := func(name, help string) prometheus.Counter { return counters(name, help).WithLabelValues() }

	fsync := histogram("fsync_seconds", "Duration of an fsync, by file class.", "class")
	for c := range disk.NumClasses {
		m.byClass = append(m.byClass, fsync.WithLabelValues(c.String()))
	}
	commit := histogram("commit_seconds", "Duration of a synced log append or an unsynced state commit.", "db")
	m.append, m.apply = commit.WithLabelValues(disk.LogDir), commit.WithLabelValues(disk.StateDir)
	bytes := counters("committed_bytes_total", "Bytes of committed batches, before write amplification.", "db")
	m.logBytes, m.stateBytes = bytes.WithLabelValues(disk.LogDir), bytes.WithLabelValues(disk.StateDir)
	m.stalls = counter("write_stalls_total", "Times that commits were stalled because flushing fell behind.")
	m.slow = counter("disk_slow_total", "Syncs that exceeded the slow-disk threshold.")
	m.hanging = counter("disk_hanging_total", "Reports of a disk operation that was still blocked after several seconds.")
	m.scrubbed = prometheus.NewGauge(prometheus.GaugeOpts{
		Name: metricPrefix + "scrub_timestamp_seconds",
		Help: "Unix time of the last successful scrub, or 0 if there was none since startup.",
	})
	m.all = append(m.all, m.scrubbed)
	return m
}

// register registers either all metrics or none.
func (m *metrics) register(r prometheus.Registerer, s *Store) error {
	if r == nil {
		return nil
	}
	for _, c := range append(m.all, sizeCollector{s}) {
		if err := r.Register(c); err != nil {
			m.unregister(r)
			return err
		}
		m.registered = append(m.registered, c)
	}
	return nil
}

// unregister removes only the collectors that register added. Prometheus identifies a collector by its metric names, so
// unregistering the rest could remove another Store's metrics.
func (m *metrics) unregister(r prometheus.Registerer) {
	for _, c := range m.registered {
		r.Unregister(c)
	}
	m.registered = nil
}

// sizeCollector collects the metrics that are computed at scrape time.
type sizeCollector struct{ s *Store }

func (c sizeCollector) Describe(ch chan<- *prometheus.Desc) {
	for _, m := range c.sample(&pebble.Metrics{}) {
		ch <- m.Desc()
	}
}

func (c sizeCollector) Collect(ch chan<- prometheus.Metric) {
	var database *pebble.Metrics
	if leave, err := c.s.enter(); err == nil {
		database = c.s.stateDB.Metrics()
		leave()
	}
	for _, m := range c.sample(database) {
		ch <- m
	}
}

// sample returns the metrics of the volume, the logs and, unless m is nil, the state database.
func (c sizeCollector) sample(m *pebble.Metrics) (all []prometheus.Metric) {
	gauge := func(name, help string, v float64, db ...string) {
		desc := prometheus.NewDesc(metricPrefix+name, help, []string{"db"}[:len(db)], nil)
		all = append(all, prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, v, db...))
	}
	sp, waiting, logs, segments := c.s.Space(), 0.0, int64(0), int64(0)
	if sp.Waiting {
		waiting = 1
	}
	for _, l := range c.s.openLogs() {
		logs += l.Bytes()
		for _, g := range l.segments() {
			segments += g.size
		}
	}
	gauge("disk_free_bytes", "Free space on the data volume, in bytes.", float64(sp.Free))
	gauge("disk_total_bytes", "Size of the data volume, in bytes.", float64(sp.Total))
	gauge("space_level", "Disk space level: 0 ok, 1 warn, 2 low, 3 full.", float64(sp.Level))
	gauge("reserve_bytes", "Current size of the reserve file, in bytes.", float64(sp.Reserve))
	gauge("space_waiting", "1 while writes are waiting for disk space.", waiting)
	gauge("memory_budget_bytes", "Maximum memory use of the block cache and memtables, in bytes.", float64(c.s.MemoryBudget()))
	gauge("log_bytes", "Size of the Raft logs of all groups, in bytes.", float64(logs))
	const diskHelp = "Disk space used by the segments or by the state database, in bytes."
	gauge("disk_bytes", diskHelp, float64(segments), disk.LogDir)
	if m != nil {
		gauge("disk_bytes", diskHelp, float64(m.DiskSpaceUsage()), disk.StateDir)
		gauge("read_amplification", "Maximum number of tables that a read must consult.", float64(m.ReadAmp()))
	}
	return all
}
