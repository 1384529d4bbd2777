package txn

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/posthouse/posthouse/router/amqp"
)

// Values of the metric label "result", which says how a transaction ended.
const (
	resultCommitted  = "committed"
	resultRolledBack = "rolled-back" // by the client, or because the coordinator link ended
	resultFailed     = "failed"
	resultTimeout    = "timeout"
	resultUnknown    = "unknown"
)

type metrics struct {
	open   prometheus.Gauge
	ended  *prometheus.CounterVec
	commit prometheus.Histogram
}

func newMetrics(r prometheus.Registerer) *metrics {
	auto := promauto.With(r)
	m := &metrics{
		open: auto.NewGauge(prometheus.GaugeOpts{Name: "open_transactions", Help: "Transactions that are declared and have not ended."}),
		ended: auto.NewCounterVec(prometheus.CounterOpts{Name: "transactions_total",
			Help: "Transactions that have ended: committed, rolled-back, failed, timeout or unknown."}, []string{"result"}),
		commit: auto.NewHistogram(prometheus.HistogramOpts{Name: "transaction_commit_seconds",
			Help: "Time from a commit request to its result.", Buckets: prometheus.ExponentialBuckets(0.001, 4, 9)}),
	}
	for _, result := range []string{resultCommitted, resultRolledBack, resultFailed, resultTimeout, resultUnknown} {
		m.ended.WithLabelValues(result)
	}
	return m
}

func (m *metrics) end(result string) {
	m.open.Dec()
	m.ended.WithLabelValues(result).Inc()
}

// rollbackResult returns the "result" label for a transaction that was rolled back. err is the transaction's error, or nil.
func rollbackResult(err *amqp.Error) string {
	switch {
	case err == nil:
		return resultRolledBack
	case err.Condition == amqp.ErrCondTransactionTimeout:
		return resultTimeout
	}
	return resultFailed
}
