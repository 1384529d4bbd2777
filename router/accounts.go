package router

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/account/boundgauge"
	"github.com/posthouse/posthouse/router/common/auth"
)

// newLedger returns the ledger that charges this node's clients (G15).
func (r *Router) newLedger() *account.Ledger {
	const minReadBuffers = 32
	bounds := account.Amounts{
		account.Connections:      uint64(r.cfg.MaxConnections),
		account.Links:            uint64(r.cfg.MaxLinks),
		account.ConnectionMemory: uint64(r.cfg.ConnectionMemory),
		account.Buffers:          max(uint64(r.cfg.BufferMemory), minReadBuffers*uint64(r.cfg.MaxFrameSize)),
	}
	return account.NewLedger(bounds, func(user string) account.Amounts {
		caps := r.store.CapsFor(user)
		return account.Amounts{account.Connections: caps.MaxConnections, account.Links: caps.MaxLinks}
	})
}

// A user's frames without effect, over all its connections, are read at overheadRate per second after a burst.
const (
	overheadRate  = 100_000
	overheadBurst = 5 * time.Second
)

// requestCost returns how many such frames a begin, an attach or an empty transaction counts as.
func (r *Router) requestCost() uint64 {
	if r.cfg.Edge != nil {
		// Each may cause several frames on the uplink, which all users share.
		return 100
	}
	return 10
}

// setRates applies the current policy to an account.
func (r *Router) setRates(a *account.Account) {
	r.ratesMu.Lock()
	defer r.ratesMu.Unlock()
	a.Publishes.Set(r.store.CapsFor(a.User()).MaxPublishRate, time.Second)
	if account.IsUser(a.User()) {
		a.Overhead.Set(overheadRate, overheadBurst)
	}
}

var resourceMessageMemory = account.Resource{Name: "message memory", Setting: "memory", Bytes: true}

// Usage returns what each user that has connected to this node holds here.
func (r *Router) Usage() []account.Usage {
	rows := r.ledger.Usage()
	for _, a := range r.ledger.Accounts() {
		if !account.IsUser(a.User()) {
			continue // its messages are not counted separately
		}
		budget := r.fwd.Budget.For(a.User())
		rows = append(rows, account.Usage{
			User: a.User(), Resource: resourceMessageMemory, Held: uint64(max(budget.Held(), 0)), Bound: uint64(budget.Limit()),
		})
	}
	return rows
}

func (r *Router) userExists(name string) bool {
	if name == auth.Anonymous {
		return true
	}
	state := r.cfg.Guard.State()
	return state != nil && state.Users[name] != nil
}

// forgetRemovedUsers drops the accounts of users that no longer exist.
func (r *Router) forgetRemovedUsers() {
	for _, a := range r.ledger.Accounts() {
		if !r.userExists(a.User()) {
			r.ledger.Forget(a.User())
		}
	}
}

// registerBoundGauges exports the use of the shared bounds. It leaves out account.Buffers, which connections can do without.
func (r *Router) registerBoundGauges() {
	registerer := prometheus.WrapRegistererWithPrefix("", r.cfg.Registerer) // which may be nil
	for _, kind := range []account.Kind{account.Connections, account.Links, account.ConnectionMemory} {
		used := func() uint64 { return r.ledger.Total(kind) }
		registerer.MustRegister(boundgauge.New(kind.Resource(), "", r.ledger.Bound(kind), used))
	}
	used := func() uint64 { return uint64(max(r.fwd.Budget.Used(), 0)) }
	registerer.MustRegister(boundgauge.New(resourceMessageMemory, "", uint64(r.fwd.Budget.Limit()), used))
}

// usageMetrics is a prometheus.Collector for Router.Usage.
type usageMetrics struct {
	usage                func() []account.Usage
	held, caps, refusals *prometheus.Desc
}

func newUsageMetrics(usage func() []account.Usage) *usageMetrics {
	labels := []string{"user", "resource"}
	return &usageMetrics{
		usage:    usage,
		held:     prometheus.NewDesc("user_held", "What a user holds of a resource at this node. Memory and buffers are in bytes.", labels, nil),
		caps:     prometheus.NewDesc("user_cap", "The policy's cap on what a user holds at this node. Absent without a cap.", labels, nil),
		refusals: prometheus.NewDesc("user_refusals_total", "Requests of a user for a resource that were refused or delayed.", labels, nil),
	}
}

func (m *usageMetrics) Describe(out chan<- *prometheus.Desc) {
	out <- m.held
	out <- m.caps
	out <- m.refusals
}

func (m *usageMetrics) Collect(out chan<- prometheus.Metric) {
	for _, u := range m.usage() {
		out <- prometheus.MustNewConstMetric(m.held, prometheus.GaugeValue, float64(u.Held), u.User, u.Resource.Name)
		out <- prometheus.MustNewConstMetric(m.refusals, prometheus.CounterValue, float64(u.Refusals), u.User, u.Resource.Name)
		if u.Cap != 0 && u.Cap != account.Unlimited {
			out <- prometheus.MustNewConstMetric(m.caps, prometheus.GaugeValue, float64(u.Cap), u.User, u.Resource.Name)
		}
	}
}
