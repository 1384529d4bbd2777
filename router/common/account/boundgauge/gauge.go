// Package boundgauge exports the usage of all shared bounds as one metric, so that a single alert covers every bound. A shared
// bound limits how much of a resource, such as connections, all users together may hold. The package is separate from package
// account so that the Go clients do not depend on Prometheus.
package boundgauge

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/account"
)

// New returns a gauge that reports used() as a fraction of the resource's bound. Pass an empty shard unless each shard has a
// separate bound.
//
// The callback runs at each scrape. It should not count data that can be evicted on demand, because a healthy node may fill the
// bound with such data, which would set off the alert.
func New(r account.Resource, shard string, bound uint64, used func() uint64) prometheus.Collector {
	opts := prometheus.GaugeOpts{
		Name:        "posthouse_shared_bound_used_ratio",
		Help:        "Fraction of a shared bound that is in use. At 0.9 or above, a user who holds more than half cannot get more.",
		ConstLabels: prometheus.Labels{"resource": r.Name, "shard": shard},
	}
	return prometheus.NewGaugeFunc(opts, func() float64 {
		if bound == 0 || bound == account.Unlimited {
			return 0
		}
		return float64(used()) / float64(bound)
	})
}
