package meta

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// UserUsage is what a user's durable subscriptions count against the user's caps.
type UserUsage struct {
	Name          string
	Subscriptions uint64 // including queues
	Queues        uint64
	memory        uint64
	MaxBytes      uint64 // the sum of max-bytes; model.Unlimited if any is unlimited
	Caps          model.UserCaps
}

// usedRatio returns the fraction of a cap that is used, or 0 if there is no cap. The ratio exceeds 1 if the cap was lowered below
// the usage.
func usedRatio(used, limit uint64) float64 {
	if limit == model.Unlimited {
		return 0
	}
	return float64(used) / float64(limit)
}

// maxRatio returns the highest usedRatio among the user's caps.
func (u *UserUsage) maxRatio() float64 {
	return max(usedRatio(u.Subscriptions, u.Caps.MaxSubscriptions), usedRatio(u.MaxBytes, u.Caps.MaxBytes),
		usedRatio(u.Queues, u.Caps.MaxQueues))
}

// UsageOf returns the usage of each user who is charged for one of the given subscriptions, and of each user that the policy
// names. Deleted and Removing subscriptions do not count. The users nearest to a cap come first.
func UsageOf(policy *model.Policy, all []*pb.SubscriptionInfo) []UserUsage {
	used := usageByPayer(all)
	for _, rule := range policy.UserPolicy.Users {
		if _, ok := used[rule.Name]; !ok {
			used[rule.Name] = usage{}
		}
	}
	return sortedUsage(policy, used)
}

func sortedUsage(policy *model.Policy, used map[string]usage) (list []UserUsage) {
	for name, u := range used {
		if strings.HasPrefix(name, "$") {
			continue // a pseudo-user such as Operator, which has no caps
		}
		list = append(list, UserUsage{
			Name: name, Subscriptions: u.subs, Queues: u.queues, memory: u.memory, MaxBytes: u.reservedBytes(), Caps: policy.CapsFor(name),
		})
	}
	slices.SortFunc(list, func(a, b UserUsage) int {
		return cmp.Or(cmp.Compare(b.maxRatio(), a.maxRatio()), cmp.Compare(b.Subscriptions, a.Subscriptions), cmp.Compare(a.Name, b.Name))
	})
	return list
}

// topUsers bounds the users that have metric series.
const topUsers = 20

// userMetrics is a Prometheus collector for the users that are nearest to a cap. Every replica reports the same values.
type userMetrics struct {
	m     *Machine
	ratio *prometheus.Desc
	held  *prometheus.Desc
}

func newUserMetrics(m *Machine) *userMetrics {
	return &userMetrics{m, prometheus.NewDesc("posthouse_meta_user_cap_used_ratio",
		"Fraction of a cap (quota) that a user's durable subscriptions use; 1 means exhausted. Only for the users nearest to a cap.",
		[]string{"user", "cap"}, nil),
		prometheus.NewDesc("posthouse_meta_user_used",
			"A user's cluster-wide usage, as a count or in bytes. Only for the users nearest to a cap, or with the most subscriptions.",
			[]string{"user", "resource"}, nil)}
}

// Describe implements prometheus.Collector.
func (u *userMetrics) Describe(ch chan<- *prometheus.Desc) {
	ch <- u.ratio
	ch <- u.held
}

// Collect implements prometheus.Collector.
func (u *userMetrics) Collect(ch chan<- prometheus.Metric) {
	u.m.mu.RLock()
	policy := u.m.policy
	used := maps.Clone(u.m.accounts.byUser)
	u.m.mu.RUnlock()
	list := sortedUsage(policy, used)
	seen := map[string]bool{}
	for _, x := range list[:min(topUsers, len(list))] {
		name := strings.ToValidUTF8(x.Name, "?")
		if seen[name] {
			continue // Names that differ only in invalid UTF-8 would give duplicate series and fail the whole scrape.
		}
		seen[name] = true
		report := func(r account.Resource, held, userCap uint64) {
			ch <- prometheus.MustNewConstMetric(u.held, prometheus.GaugeValue, float64(held), name, r.Name)
			if userCap != model.Unlimited {
				ch <- prometheus.MustNewConstMetric(u.ratio, prometheus.GaugeValue, usedRatio(held, userCap), name, r.Cap)
			}
		}
		report(resourceSubscriptions, x.Subscriptions, x.Caps.MaxSubscriptions)
		report(resourceQueues, x.Queues, x.Caps.MaxQueues)
		report(resourceReserved, x.MaxBytes, x.Caps.MaxBytes)
		report(resourceMemory, x.memory, model.Unlimited)
	}
}
