package inspect

import (
	"context"
	"slices"
	"strings"
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// The cluster has one list of conditions (problems that are reported to operators), so that all status reports agree (G18). The
// CLI, the console, the support bundle and the metric only display the list, and never assess the cluster themselves. A member
// compiles the list from:
//
//   - the member's own view of the Raft groups and disks (Waypoint.DescribeClusterWithRouters), which needs no other node;
//   - a memberReport from each member, with the conditions that only the reporting member knows;
//   - the broker rules.
//
// Package admin defines the severity of each kind of condition, and derives the cluster's health from the list.

// memberReport is a member's status, with the conditions that only that member knows.
type memberReport struct {
	Status     admin.Node
	Conditions []admin.Condition
}

func (s *Service) localReport(context.Context, none) (memberReport, error) {
	r := memberReport{Status: s.Node(), Conditions: slices.Concat(s.cfg.Certificates(), s.cfg.Waypoint.Conditions())}
	if s.router.IsShortOfMemory() {
		c := admin.MemoryLow.Newf("node %s is short of memory for messages, so publishers are throttled, "+
			"and large messages may wait", s.name)
		c.Node = s.name
		r.Conditions = append(r.Conditions, c)
	}
	if mismatch := r.Status.ConfigMismatch; mismatch != "" {
		c := admin.Configuration.Newf("node %s was started with another member list: %s", s.name, mismatch)
		c.Node = s.name
		r.Conditions = append(r.Conditions, c.WithRemedy("the node reads cluster.nodes only at startup, so after you have "+
			"corrected the list, this warning stays until the node's next restart"))
	}
	return r, nil
}

// queryDetails returns the reports of the members that respond, and the warnings about broker rules.
func (s *Service) queryDetails(ctx context.Context, members []admin.Member) (reports map[string]memberReport, rules []admin.Condition) {
	ctx, cancel := context.WithTimeout(ctx, detailsTimeout)
	defer cancel()
	reports = map[string]memberReport{}
	var mu sync.Mutex
	var wg sync.WaitGroup
	for _, m := range members {
		if !m.Connected {
			continue
		}
		wg.Go(func() {
			if r, err := call[memberReport](ctx, s, m.Name, opMemberReport, none{}); err == nil {
				mu.Lock()
				defer mu.Unlock()
				reports[m.Name] = r
			}
		})
	}
	rules = s.ruleWarnings(ctx)
	wg.Wait()
	return reports, rules
}

// addDetails adds the results of queryDetails to this member's view of the cluster.
func addDetails(c *admin.Cluster, reports map[string]memberReport, rules []admin.Condition) {
	var reported []admin.Condition
	for i, m := range c.Nodes {
		if r, ok := reports[m.Name]; ok {
			c.Nodes[i].Status = &r.Status
			reported = append(reported, r.Conditions...)
		}
	}
	subtractUnresponsiveVoters(c)
	// A degraded cluster already has a condition that names the cause, and reporting members as not ready would only repeat it.
	if !c.Degraded {
		c.AddConditions(readinessConditions(c.Nodes)...)
	}
	c.AddConditions(slices.Concat(withoutRepeatedForecasts(reported), rules, memoryWarnings(c.Nodes))...)
}

// withoutRepeatedForecasts keeps one disk forecast for each backlog. Every member that stores the backlog reports a forecast.
func withoutRepeatedForecasts(conditions []admin.Condition) []admin.Condition {
	seen := map[uint64]bool{}
	return slices.DeleteFunc(conditions, func(c admin.Condition) bool {
		if c.Kind != admin.DiskFilling {
			return false
		}
		isRepeated := seen[c.SubscriptionID]
		seen[c.SubscriptionID] = true
		return isRepeated
	})
}

// readinessConditions describes the members that have not answered queryDetails, or are not ready. This reveals
// a stopped member at once, whereas its Raft replicas seem live for another second.
func readinessConditions(members []admin.Member) (conditions []admin.Condition) {
	for _, m := range members {
		var c admin.Condition
		switch {
		case m.Status == nil:
			c = admin.NodeDown.Newf("node %s does not respond at its router (%s)", m.Name, m.Router)
		case !m.Status.Ready:
			c = admin.NotReady.Newf("node %s is not ready: %s", m.Name, strings.Join(m.Status.Reasons, "; "))
		default:
			continue
		}
		c.Node = m.Name
		conditions = append(conditions, c)
	}
	return conditions
}

// subtractUnresponsiveVoters lowers FailuresTolerated, for each group and for the cluster, by counting members that have not
// responded as failed. For example, a group with 5 voters, of which 1 has not responded, tolerates at most 1 more failure.
func subtractUnresponsiveVoters(c *admin.Cluster) {
	for i, g := range c.Groups {
		spare := (len(g.Voters) - 1) / 2
		for _, name := range g.Voters {
			if m, _ := c.Member(name); m.Status == nil {
				spare--
			}
		}
		c.Groups[i].FailuresTolerated = min(g.FailuresTolerated, max(spare, 0))
		c.FailuresTolerated = min(c.FailuresTolerated, max(spare, 0))
	}
}

// ruleWarnings describes the broker rules that do not move messages.
func (s *Service) ruleWarnings(ctx context.Context) (warnings []admin.Condition) {
	if len(s.cfg.Waypoint.Brokers().Rules) == 0 {
		return nil // avoid querying the nodes
	}
	list, _ := s.Brokers(ctx) // fails only on a node that is not a member
	for i := range list.Rules {
		if problem := list.Rules[i].Problem(); problem != "" {
			warnings = append(warnings, admin.RuleStalled.Newf("%s", problem))
		}
	}
	return warnings
}

// memoryWarnings warns about each member whose memory limit is less than 80% of the largest limit. A leader admits subscriptions
// according to its own memory budgets, but every replica has to hold those subscriptions. The margin allows for harmless
// differences between machines of the same type.
func memoryWarnings(members []admin.Member) (warnings []admin.Condition) {
	var largest int64
	for _, m := range members {
		if m.Status != nil {
			largest = max(largest, m.Status.MemoryLimit)
		}
	}
	for _, m := range members {
		if m.Status != nil && m.Status.MemoryLimit < largest/5*4 {
			c := admin.Configuration.Newf("node %s has a memory of %s, but must hold the subscriptions that a member with %s admits",
				m.Name, config.FormatSize(m.Status.MemoryLimit), config.FormatSize(largest))
			c.Node = m.Name
			warnings = append(warnings, c.WithRemedy("set the same memory on all members"))
		}
	}
	return warnings
}

var conditionsDesc = prometheus.NewDesc("posthouse_cluster_conditions",
	"Number of conditions that `posthouse cluster status` shows at this member, by kind.", []string{"kind", "severity"}, nil)

// ConditionMetric returns a collector that counts the cluster's conditions by kind. Only a member may register the collector.
// Each scrape queries the other members.
func (s *Service) ConditionMetric() prometheus.Collector { return conditionMetric{s} }

type conditionMetric struct{ s *Service }

// Describe implements prometheus.Collector.
func (conditionMetric) Describe(ch chan<- *prometheus.Desc) { ch <- conditionsDesc }

// Collect implements prometheus.Collector.
func (m conditionMetric) Collect(ch chan<- prometheus.Metric) {
	c, _ := m.s.localCluster(m.s.ctx, clusterQuery{Details: true, SkipVoterWait: true}) // cannot fail
	counts := map[admin.ConditionKind]float64{}
	for _, condition := range c.Conditions {
		counts[condition.Kind]++
	}
	for _, k := range admin.ConditionKinds {
		ch <- prometheus.MustNewConstMetric(conditionsDesc, prometheus.GaugeValue, counts[k.Kind], string(k.Kind), string(k.Severity))
	}
}
