package clients

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/account/boundgauge"
	"github.com/posthouse/posthouse/router/common/auth"
)

// newLedger returns the ledger that charges the connections, links and memory of this node's clients to their users. The ledger
// enforces both the node's bounds, which all users share, and each user's caps from the policy (G15).
func (srv *Server) newLedger() *account.Ledger {
	const minReadBuffers = 32
	bounds := account.Amounts{
		account.Connections:      uint64(srv.cfg.MaxConnections),
		account.Links:            uint64(srv.cfg.MaxLinks),
		account.ConnectionMemory: uint64(srv.cfg.ConnectionMemory),
		account.Buffers:          max(uint64(srv.cfg.BufferMemory), minReadBuffers*uint64(srv.cfg.MaxFrameSize)),
	}
	return account.NewLedger(bounds, func(user string) account.Amounts {
		caps := srv.store.CapsFor(user)
		return account.Amounts{account.Connections: caps.MaxConnections, account.Links: caps.MaxLinks}
	})
}

// Overhead is frames that cost CPU time but move no message, such as empty frames. The router limits the overhead of all of a
// user's connections together: it reads overheadRate such frames per second, after a burst of overheadRate × overheadBurst
// (500,000) frames.
const (
	overheadRate  = 100_000
	overheadBurst = 5 * time.Second
)

// requestCost returns the weight of a request (a begin, an attach or an empty transaction) in the overhead limit. With a cost of
// 10, one request counts as 10 frames.
func (srv *Server) requestCost() uint64 {
	if srv.uplink != nil {
		// A request costs more at an edge, where it may cause several frames on the uplink that all users share.
		return 100
	}
	return 10
}

func (srv *Server) setRates(a *account.Account) {
	srv.ratesMu.Lock()
	defer srv.ratesMu.Unlock()
	a.Publishes.Set(srv.store.CapsFor(a.User()).MaxPublishRate, time.Second)
	if account.IsUser(a.User()) {
		a.Overhead.Set(overheadRate, overheadBurst)
	}
}

var resourceMessageMemory = account.Resource{Name: "message memory", Setting: "memory", Bytes: true}

// Usage returns the resources held at this node by each user that has connected to the node.
func (srv *Server) Usage() []account.Usage {
	rows := srv.ledger.Usage()
	for _, a := range srv.ledger.Accounts() {
		if !account.IsUser(a.User()) {
			continue // anonymous clients and system accounts have no message budget of their own
		}
		budget := srv.fwd.Budget.For(a.User())
		rows = append(rows, account.Usage{
			User: a.User(), Resource: resourceMessageMemory, Held: uint64(max(budget.Held(), 0)), Bound: uint64(budget.Limit()),
		})
	}
	return rows
}

func (srv *Server) userExists(name string) bool {
	if name == auth.Anonymous {
		return true
	}
	state := srv.cfg.Guard.State()
	return state != nil && state.Users[name] != nil
}

func (srv *Server) forgetRemovedUsers() {
	for _, a := range srv.ledger.Accounts() {
		if !srv.userExists(a.User()) {
			srv.ledger.Forget(a.User())
		}
	}
}

// RegisterBoundGauges exports the usage of the bounds that all users share. It omits account.Buffers, because connections keep
// working when that resource is exhausted.
func (srv *Server) RegisterBoundGauges(unprefixed prometheus.Registerer) {
	registerer := prometheus.WrapRegistererWithPrefix("", unprefixed) // unprefixed may be nil
	for _, kind := range []account.Kind{account.Connections, account.Links, account.ConnectionMemory} {
		used := func() uint64 { return srv.ledger.Total(kind) }
		registerer.MustRegister(boundgauge.New(kind.Resource(), "", srv.ledger.Bound(kind), used))
	}
	used := func() uint64 { return uint64(max(srv.fwd.Budget.Used(), 0)) }
	registerer.MustRegister(boundgauge.New(resourceMessageMemory, "", uint64(srv.fwd.Budget.Limit()), used))
}

// usageMetrics is a prometheus.Collector for Server.Usage.
type usageMetrics struct {
	usage                func() []account.Usage
	held, caps, refusals *prometheus.Desc
}

func newUsageMetrics(usage func() []account.Usage) *usageMetrics {
	labels := []string{"user", "resource"}
	return &usageMetrics{
		usage: usage,
		held: prometheus.NewDesc("user_used",
			"A user's usage of a resource at this node. Memory and buffers are in bytes.", labels, nil),
		caps: prometheus.NewDesc("user_cap",
			"The policy's cap on a user's usage at this node; absent if there is no cap.", labels, nil),
		refusals: prometheus.NewDesc("user_refusals_total", "A user's requests for a resource that were refused or delayed.", labels, nil),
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
