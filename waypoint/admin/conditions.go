package admin

import (
	"cmp"
	"fmt"
	"slices"
)

// Condition is a problem that the cluster reports to operators, with a severity and a remedy.
type Condition struct {
	Kind     ConditionKind `json:"kind" doc:"What it is about, such as no-quorum. The guide to monitoring lists the kinds."`
	Severity Severity      `json:"severity" enum:"critical,degraded,warning" doc:"How serious it is."`
	Message  string        `json:"message" doc:"What is wrong."`
	Remedy   string        `json:"remedy" doc:"What to do."`

	Node           string `json:"node,omitempty" doc:"The node that the condition is about, if it is about exactly one."`
	Subscription   string `json:"subscription,omitempty" doc:"The subscription or queue that it is about, if it is about exactly one."`
	SubscriptionID uint64 `json:"subscriptionId,omitempty" doc:"The ID of that subscription. Its name is unique only for its owner."`
}

// String returns the message and the remedy.
func (c Condition) String() string { return c.Message + "; " + c.Remedy }

// Line returns the severity, the message and the remedy.
func (c Condition) Line() string { return string(c.Severity) + ": " + c.String() }

// WithRemedy returns a copy of c in which a more specific remedy replaces the default of c.Kind. The remedy is formatted as by
// fmt.Sprintf.
func (c Condition) WithRemedy(format string, args ...any) Condition {
	c.Remedy = fmt.Sprintf(format, args...)
	return c
}

// AboutNode sets the Node of each condition, and returns the conditions.
func AboutNode(node string, conditions ...Condition) []Condition {
	for i := range conditions {
		conditions[i].Node = node
	}
	return conditions
}

// Severity says how serious a Condition is.
type Severity string

// The severities.
const (
	SeverityCritical Severity = "critical" // messages cannot be stored, or are at risk
	SeverityDegraded Severity = "degraded" // the cluster serves, but tolerates fewer failures than it should
	SeverityWarning  Severity = "warning"  // The condition needs attention, but the cluster counts as healthy.
)

// ConditionKind classifies conditions, for programs and metrics.
type ConditionKind string

// The kinds of conditions.
const (
	NotAMember         ConditionKind = "not-a-member"
	NoQuorum           ConditionKind = "no-quorum"
	ReplicasDiffer     ConditionKind = "replicas-differ"
	CannotStore        ConditionKind = "cannot-store"
	CertificateExpired ConditionKind = "certificate-expired"

	LinkBroken     ConditionKind = "link-broken"
	NodeDown       ConditionKind = "node-down"
	NodeCrashing   ConditionKind = "node-crashing"
	ReplicaDamaged ConditionKind = "replica-damaged"
	NotReady       ConditionKind = "not-ready"

	ClockJump           ConditionKind = "clock-jump"
	DiskLow             ConditionKind = "disk-low"
	DiskFilling         ConditionKind = "disk-filling"
	MemoryLow           ConditionKind = "memory-low"
	CertificateExpiring ConditionKind = "certificate-expiring"
	CRLStale            ConditionKind = "crl-stale"
	Dropping            ConditionKind = "dropping"
	Rejecting           ConditionKind = "rejecting"
	Orphaned            ConditionKind = "orphaned"
	RuleStalled         ConditionKind = "rule-stalled"
	MetricsOmitted      ConditionKind = "metrics-omitted"
	NodeDrained         ConditionKind = "node-drained"
	UpgradeUnfinished   ConditionKind = "upgrade-unfinished"
	Layout              ConditionKind = "layout"
	Configuration       ConditionKind = "configuration"
)

const (
	remedyLog   = "the node's log has the details"
	remedyDisk  = "enlarge the volumes, or consume or purge backlogs"
	remedyRenew = "replace the file, which is reloaded without a restart; see `posthouse cert renew --help`"
)

// ConditionKinds lists the severity and the default remedy of each kind, the most urgent kind first. Do not modify the slice.
var ConditionKinds = []Condition{
	{Kind: NotAMember, Severity: SeverityCritical, Remedy: remedyLog},
	{Kind: NoQuorum, Severity: SeverityCritical, Remedy: "start the missing members with their data directories, or restore the " +
		"network between the members; if those directories are lost for good, see `posthouse cluster recover --help`"},
	{Kind: ReplicasDiffer, Severity: SeverityCritical, Remedy: "keep all data directories, and see `posthouse cluster compare --help`"},
	{Kind: CannotStore, Severity: SeverityCritical, Remedy: remedyDisk},
	{Kind: CertificateExpired, Severity: SeverityCritical, Remedy: remedyRenew},

	{Kind: LinkBroken, Severity: SeverityDegraded, Remedy: "check the firewalls and the network between the two nodes"},
	{Kind: NodeDown, Severity: SeverityDegraded, Remedy: "check the node and its network, or see `posthouse cluster replace --help`"},
	{Kind: NodeCrashing, Severity: SeverityDegraded, Remedy: "see the node's log, and check whether it runs out of memory"},
	{Kind: ReplicaDamaged, Severity: SeverityDegraded, Remedy: remedyLog},
	{Kind: NotReady, Severity: SeverityDegraded, Remedy: "wait with `posthouse cluster status --wait 10m`; if it lasts, see the node's log"},

	{Kind: ClockJump, Severity: SeverityWarning, Remedy: "if the new time is wrong, correct the members' clocks now, or stop the members"},
	{Kind: DiskLow, Severity: SeverityWarning, Remedy: remedyDisk},
	{Kind: DiskFilling, Severity: SeverityWarning, Remedy: remedyDisk},
	{Kind: MemoryLow, Severity: SeverityWarning, Remedy: "look for stalled clients with `posthouse link ls --stalled`, or raise the setting memory"},
	{Kind: CertificateExpiring, Severity: SeverityWarning, Remedy: remedyRenew},
	{Kind: CRLStale, Severity: SeverityWarning, Remedy: "put the CA's newest CRL into amqp.tls.client-crl"},
	{Kind: Dropping, Severity: SeverityWarning, Remedy: "check the consumers and limits; `posthouse subscription ls` shows which backlogs are dropping"},
	{Kind: Rejecting, Severity: SeverityWarning, Remedy: "consume the backlog or raise the limits; see `posthouse subscription ls --risk`"},
	{Kind: Orphaned, Severity: SeverityWarning, Remedy: "give the application a fixed container ID or the link property " +
		"posthouse:subscription, and remove the old subscriptions; if their clients will return, set expires-after to end this warning"},
	{Kind: RuleStalled, Severity: SeverityWarning, Remedy: "`posthouse broker ls` has the details"},
	{Kind: MetricsOmitted, Severity: SeverityWarning, Remedy: "raise the setting metrics.max-backlogs"},
	{Kind: NodeDrained, Severity: SeverityWarning, Remedy: "`posthouse cluster resume` returns it to service"},
	{Kind: UpgradeUnfinished, Severity: SeverityWarning, Remedy: "once you no longer want to roll back, run `posthouse cluster finish-upgrade`"},
	{Kind: Layout, Severity: SeverityWarning, Remedy: "run `posthouse cluster rebalance`"},
	{Kind: Configuration, Severity: SeverityWarning, Remedy: "correct the node's settings, and restart it"},
}

// rank returns the position of k in ConditionKinds, or -1 for a kind that only a later version of Posthouse knows.
func (k ConditionKind) rank() int {
	return slices.IndexFunc(ConditionKinds, func(c Condition) bool { return c.Kind == k })
}

// Newf returns a condition of kind k, with a message that is formatted as by fmt.Sprintf. Newf panics if k is not in
// [ConditionKinds].
func (k ConditionKind) Newf(format string, args ...any) Condition {
	c := ConditionKinds[k.rank()]
	c.Message = fmt.Sprintf(format, args...)
	return c
}

// Values of Cluster.Health. If there is a critical condition, Cluster.Health is that condition's kind instead.
const (
	Healthy  = "healthy"
	Degraded = "degraded"
)

// AddConditions adds conditions to c.Conditions, sorts the list by urgency, and derives c.Health and c.Degraded from the whole
// list.
func (c *Cluster) AddConditions(more ...Condition) {
	c.Conditions = append(append([]Condition{}, c.Conditions...), more...)
	slices.SortStableFunc(c.Conditions, func(a, b Condition) int { return cmp.Compare(uint(a.Kind.rank()), uint(b.Kind.rank())) })
	problems := c.Problems()
	// Degraded tells operators not to stop any node. CannotStore does not set Degraded, because operators may have to restart
	// nodes to enlarge the full disks.
	c.Degraded = slices.ContainsFunc(problems, func(p Condition) bool { return p.Kind != CannotStore })
	switch {
	case len(problems) == 0:
		c.Health = Healthy
	case problems[0].Severity == SeverityCritical:
		c.Health = string(problems[0].Kind)
	default:
		c.Health = Degraded
	}
}

// Problems returns the conditions that are not warnings.
func (c Cluster) Problems() []Condition {
	return slices.DeleteFunc(slices.Clone(c.Conditions), func(x Condition) bool { return x.Severity == SeverityWarning })
}

// Warnings returns the conditions with SeverityWarning.
func (c Cluster) Warnings() []Condition {
	return slices.DeleteFunc(slices.Clone(c.Conditions), func(x Condition) bool { return x.Severity != SeverityWarning })
}

// Sentences returns the result of [Condition.String] for each condition.
func Sentences(conditions []Condition) (sentences []string) {
	for _, c := range conditions {
		sentences = append(sentences, c.String())
	}
	return sentences
}
