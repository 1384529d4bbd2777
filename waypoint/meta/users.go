package meta

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/waypoint/model"
)

// UserUsage is what a user's durable subscriptions take of its caps.
type UserUsage struct {
	Name          string
	Subscriptions uint64
	MaxBytes      uint64 // the sum of theirs; Unlimited: one has none
	Caps          model.UserCaps
}

// share is how much of a cap is taken, 0 without one. It may be above 1: a lower cap takes nothing away.
func share(used, most uint64) float64 {
	if most == model.Unlimited {
		return 0
	}
	return float64(used) / float64(most)
}

// nearest is how much is taken of the cap that is nearest.
func (u *UserUsage) nearest() float64 {
	return max(share(u.Subscriptions, u.Caps.MaxSubscriptions), share(u.MaxBytes, u.Caps.MaxBytes))
}

// UsageOf sums up what the subscriptions in all take of their users' caps, whoever is nearest to one first. Users that the policy names are told of also without one.
func UsageOf(policy *model.Policy, all []Info) []UserUsage {
	used := map[string]usage{}
	for i := range policy.UserPolicy.Users {
		used[policy.UserPolicy.Users[i].Name] = usage{}
	}
	for i := range all {
		if !ended(&all[i]) {
			u := used[all[i].Owner]
			u.add(all[i].Limits.MaxBytes)
			used[all[i].Owner] = u
		}
	}
	return usages(policy, used)
}

func usages(policy *model.Policy, used map[string]usage) (list []UserUsage) {
	for name, u := range used {
		if strings.HasPrefix(name, "$") {
			continue // no user: what policies make, which no cap is for
		}
		x := UserUsage{Name: name, Subscriptions: u.subs, MaxBytes: u.low, Caps: policy.CapsFor(name)}
		if u.high > 0 {
			x.MaxBytes = model.Unlimited
		}
		list = append(list, x)
	}
	slices.SortFunc(list, func(a, b UserUsage) int {
		return cmp.Or(cmp.Compare(b.nearest(), a.nearest()), cmp.Compare(b.Subscriptions, a.Subscriptions), cmp.Compare(a.Name, b.Name))
	})
	return list
}

// topUsers is how many users have series of their own, however many there are.
const topUsers = 20

// userMetrics gives those that are nearest to a cap to Prometheus. All replicas know them alike.
type userMetrics struct {
	m     *Machine
	share *prometheus.Desc
}

func newUserMetrics(m *Machine) *userMetrics {
	return &userMetrics{m, prometheus.NewDesc("posthouse_meta_user_cap_used_ratio",
		"Share that a user's durable subscriptions take of a cap; at 1 it gets no more. Only of the users nearest to one.", []string{"user", "cap"}, nil)}
}

// Describe tells which metric there is.
func (u *userMetrics) Describe(ch chan<- *prometheus.Desc) { ch <- u.share }

// Collect reads the applied state.
func (u *userMetrics) Collect(ch chan<- prometheus.Metric) {
	u.m.mu.RLock()
	policy, used := u.m.policy, maps.Clone(u.m.usage)
	u.m.mu.RUnlock()
	if policy == nil {
		return // there is no cluster yet
	}
	list := usages(policy, used)
	seen := map[string]bool{}
	for _, x := range list[:min(topUsers, len(list))] {
		name := strings.ToValidUTF8(x.Name, "?")
		if seen[name] {
			continue // two that differ only in what can't be shown: one such series would make all metrics fail
		}
		seen[name] = true
		if x.Caps.MaxSubscriptions != model.Unlimited {
			ch <- prometheus.MustNewConstMetric(u.share, prometheus.GaugeValue, share(x.Subscriptions, x.Caps.MaxSubscriptions), name, "max-subscriptions")
		}
		if x.Caps.MaxBytes != model.Unlimited {
			ch <- prometheus.MustNewConstMetric(u.share, prometheus.GaugeValue, share(x.MaxBytes, x.Caps.MaxBytes), name, "max-bytes")
		}
	}
}
