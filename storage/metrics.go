package storage

import (
	"github.com/cockroachdb/pebble/v2"
	"github.com/posthouse/posthouse/storage/internal/disk"
	"github.com/prometheus/client_golang/prometheus"
)

var diskBuckets = prometheus.ExponentialBuckets(50e-6, 2, 18) // 50 us to 6.5 s

// metrics holds the Store's counters. Their labels are bounded: a database or a file class.
type metrics struct {
	fsync    *prometheus.HistogramVec // by file class
	commit   *prometheus.HistogramVec // by database
	bytes    *prometheus.CounterVec   // by database
	flushes  *prometheus.CounterVec
	stalls   *prometheus.CounterVec
	slow     prometheus.Counter
	hanging  prometheus.Counter
	restores prometheus.Counter

	scrubBytes prometheus.Counter
	scrubbed   prometheus.Gauge // time of the last successful scrub

	registered []prometheus.Collector

	byClass []prometheus.Observer
	append  prometheus.Observer
	apply   prometheus.Observer

	logBytes   prometheus.Counter
	stateBytes prometheus.Counter
}

func newMetrics() *metrics {
	m := &metrics{
		fsync: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "posthouse_storage_fsync_seconds", Help: "Duration of an fsync, by file class.", Buckets: diskBuckets,
		}, []string{"class"}),
		commit: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "posthouse_storage_commit_seconds",
			Help: "Duration of a synced log append or an unsynced state commit.", Buckets: diskBuckets,
		}, []string{"db"}),
		bytes: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "posthouse_storage_committed_bytes_total", Help: "Bytes of committed batches, before write amplification.",
		}, []string{"db"}),
		flushes: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "posthouse_storage_flushes_total", Help: "Memtables flushed.",
		}, []string{"db"}),
		stalls: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "posthouse_storage_write_stalls_total", Help: "Times that commits were stalled because flushing fell behind.",
		}, []string{"db"}),
		slow: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "posthouse_storage_disk_slow_total", Help: "Syncs that exceeded the slow-disk threshold.",
		}),
		hanging: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "posthouse_storage_disk_hanging_total", Help: "Reports of a disk operation that was still blocked after several seconds.",
		}),
		restores: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "posthouse_storage_restores_total", Help: "Replica states replaced by a snapshot.",
		}),
		scrubBytes: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "posthouse_storage_scrub_bytes_total", Help: "Bytes of tables read to verify their checksums.",
		}),
		scrubbed: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "posthouse_storage_scrub_timestamp_seconds",
			Help: "Unix time of the last successful scrub, or 0 if there was none since startup.",
		}),
	}
	for _, c := range disk.Classes() {
		m.byClass = append(m.byClass, m.fsync.WithLabelValues(c.String()))
	}
	m.append = m.commit.WithLabelValues(disk.LogDir)
	m.apply = m.commit.WithLabelValues(disk.StateDir)
	m.logBytes = m.bytes.WithLabelValues(disk.LogDir)
	m.stateBytes = m.bytes.WithLabelValues(disk.StateDir)
	return m
}

func (m *metrics) collectors(s *Store) []prometheus.Collector {
	return []prometheus.Collector{m.fsync, m.commit, m.bytes, m.flushes, m.stalls, m.slow, m.hanging, m.restores,
		m.scrubBytes, m.scrubbed, sizeCollector{s}}
}

// register registers either all metrics or none.
func (m *metrics) register(r prometheus.Registerer, s *Store) error {
	if r == nil {
		return nil
	}
	for _, c := range m.collectors(s) {
		if err := r.Register(c); err != nil {
			m.unregister(r)
			return err
		}
		m.registered = append(m.registered, c)
	}
	return nil
}

// unregister removes only the collectors that register added, because another Store uses the same metric names.
func (m *metrics) unregister(r prometheus.Registerer) {
	for _, c := range m.registered {
		r.Unregister(c)
	}
	m.registered = nil
}

func describe(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("posthouse_storage_"+name, help, labels, nil)
}

var (
	descDisk     = describe("disk_bytes", "Disk space used by a database, in bytes.", "db")
	descMemtable = describe("memtable_bytes", "Bytes of memtables in use.", "db")
	descReadAmp  = describe("read_amplification", "Maximum number of tables that a read must consult.", "db")
	descCompact  = describe("compacted_bytes_total", "Bytes written by compactions.", "db")
	descFlushed  = describe("flushed_bytes_total", "Bytes written by flushes.", "db")
	descWAL      = describe("wal_bytes_total", "Bytes written to the write-ahead log.")
	descCache    = describe("cache_bytes", "Bytes in the block cache.")
	descBudget   = describe("memory_budget_bytes", "Maximum memory use of the block cache and memtables, in bytes.")
	descLog      = describe("log_bytes", "Size of the Raft logs of all groups, in bytes.")
	descFree     = describe("disk_free_bytes", "Free space on the data volume, in bytes.")
	descTotal    = describe("disk_total_bytes", "Size of the data volume, in bytes.")
	descLevel    = describe("space_level", "Disk space level: 0 ok, 1 warn, 2 low, 3 full.")
	descReserve  = describe("reserve_bytes", "Current size of the reserve file, in bytes.")
	descWaiting  = describe("space_waiting", "1 while writes are waiting for disk space.")
	sizeDescs    = []*prometheus.Desc{descDisk, descMemtable, descReadAmp, descCompact, descFlushed, descWAL, descCache,
		descBudget, descLog, descFree, descTotal, descLevel, descReserve, descWaiting}
)

// sizeCollector collects the metrics that are computed at scrape time.
type sizeCollector struct{ s *Store }

func (c sizeCollector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range sizeDescs {
		ch <- d
	}
}

func (c sizeCollector) Collect(ch chan<- prometheus.Metric) {
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}
	counter := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, v, labels...)
	}
	sp := c.s.Space()
	gauge(descFree, float64(sp.Free))
	gauge(descTotal, float64(sp.Total))
	gauge(descLevel, float64(sp.Level))
	gauge(descReserve, float64(sp.Reserve))
	waiting := 0.0
	if sp.Waiting {
		waiting = 1
	}
	gauge(descWaiting, waiting)
	gauge(descBudget, float64(c.s.MemoryBudget()))
	var logs int64
	for _, l := range c.s.openLogs() {
		logs += l.Bytes()
	}
	gauge(descLog, float64(logs))

	release, err := c.s.enter()
	if err != nil {
		return
	}
	defer release()
	for name, db := range map[string]*pebble.DB{disk.LogDir: c.s.logDB, disk.StateDir: c.s.stateDB} {
		m := db.Metrics()
		total := m.Total()
		gauge(descDisk, float64(m.DiskSpaceUsage()), name)
		gauge(descMemtable, float64(m.MemTable.Size), name)
		gauge(descReadAmp, float64(m.ReadAmp()), name)
		counter(descCompact, float64(total.TableBytesCompacted), name)
		counter(descFlushed, float64(m.Levels[0].TableBytesFlushed), name)
		if name == disk.LogDir {
			counter(descWAL, float64(m.WAL.BytesWritten))
			gauge(descCache, float64(m.BlockCache.Size))
		}
	}
}
