package storeclient

import (
	"strconv"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// counters holds the client's cumulative metrics.
type counters struct {
	rejected [maxReasons]atomic.Uint64 // indexed by model.Reason
	// stalled counts how often a publish stream (this router's pending publishes to one shard) became full. A shard that is short
	// of disk space or memory gets a smaller stream. The index is then model.ReasonDisk or model.ReasonMemory, and otherwise 0.
	stalled [maxReasons]atomic.Uint64
}

// maxReasons is the size of the arrays indexed by reason. Higher reasons share the last element.
const maxReasons = 32

func (c *counters) record(a *completion) {
	if _, isPart := a.receipt.(partReceipt); isPart {
		return // A part of a transaction is not counted here, because the shard leaders count transactions.
	}
	if a.result.Kind == store.Rejected {
		c.rejected[min(int(a.reason), len(c.rejected)-1)].Add(1)
	}
}

// collector exports the client's metrics to Prometheus.
type collector struct{ client *Client }

func desc(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("posthouse_store_client_"+name, help, labels, nil)
}

var (
	descRejected = desc("publish_rejected_total", "Durable publishes that were rejected after admission, by reason. "+
		"Publishes to a shard or subscription that is known to be full are not admitted.", "reason")
	descPending = desc("pending_publishes", "Durable publishes that are waiting for a result.", "shard")
	descStalls  = desc("credit_stalls_total", "Times that a full publish stream blocked publishers, by reason: "+
		"window (its normal bounds), disk or memory (reduced bounds).", "reason")
	descPressure = desc("shard_pressure", "Pressure on the shard's publishers, by reason: "+
		"1 warned, 2 throttled, 3 rejected.", "shard", "reason")
	descDeliveryBytes = desc("delivery_bytes", "Bytes of deliveries in the router's memory.")
	descLease         = desc("lease_seconds", "Remaining time of this router's lease from the meta group; 0 if it has no lease.")
	descPartitioned   = desc("partitioned", "1 while this router cannot reach the leader of the meta group.")
	descStale         = desc("policy_stale_seconds",
		"Time since the lease expired, during which the policy may be outdated; 0 with a lease.")
	descPartitionedPublishes = desc("partitioned_publishes_total",
		"Messages delivered only to connected subscribers, during a network partition.")
)

// Describe implements prometheus.Collector.
func (c collector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{
		descRejected, descPending, descStalls, descPressure, descDeliveryBytes, descLease, descPartitioned, descStale, descPartitionedPublishes,
	} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (c collector) Collect(ch chan<- prometheus.Metric) {
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}
	count := func(d *prometheus.Desc, v uint64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, float64(v), labels...)
	}
	n := &c.client.counters
	for i := range n.rejected {
		if v := n.rejected[i].Load(); v > 0 {
			count(descRejected, v, model.Reason(i).String())
		}
	}
	for _, r := range []model.Reason{0, model.ReasonDisk, model.ReasonMemory} {
		reason := "window"
		if r != 0 {
			reason = r.String()
		}
		count(descStalls, n.stalled[r].Load(), reason)
	}
	st := c.client.Status()
	for _, s := range st.Shards {
		id := strconv.FormatUint(uint64(s.Shard), 10)
		gauge(descPending, float64(s.Unanswered), id)
		for _, r := range []model.Reason{model.ReasonDisk, model.ReasonMemory} {
			level := rpc.LevelOK
			if s.Pressure.Reason == r {
				level = s.Pressure.Level
			}
			gauge(descPressure, float64(level), id, r.String())
		}
	}
	gauge(descDeliveryBytes, float64(st.DeliveryBytes))
	gauge(descLease, st.Lease.Seconds())
	gauge(descPartitioned, oneIf(st.Partitioned))
	gauge(descStale, st.PartitionedFor.Seconds())
	count(descPartitionedPublishes, st.PartitionedPublishes)
}

func oneIf(b bool) float64 {
	if b {
		return 1
	}
	return 0
}
