package system

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// password is that of every user of the workload.
const password = "workload-password"

// plan is what a run creates. It does not change during the run. All names begin with prefix, so runs can follow each
// other on one cluster.
type plan struct {
	prefix   string
	features []feature
	faults   []FaultKind
	flows    []*flow
	backlogs []*backlog
	results  *flow // the queue to which transacted consumers send, or nil

	deadLetterLimits model.Limits // of every dead-letter queue
}

// flow is a namespace with its publishers: some topics, or one queue.
type flow struct {
	namespace   string
	isQueue     bool
	isExchange  bool // its topics are the routing keys of an exchange
	deadLetters bool
	// overflow is the default mode in the policy's rule for its addresses, or unset. The rule for its bound queues' names differs.
	overflow    model.Overflow
	hasTTL      bool // some of its messages expire
	isForwarded bool // the site forwards it
}

// backlog is a durable subscription or a queue.
type backlog struct {
	name      string
	owner     string // the user of its consumers
	flow      *flow  // nil for a dead-letter queue
	isQueue   bool
	isShared  bool
	isBound   bool // it is a queue that is bound to its flow's exchange, and so a shared subscription
	first     definition
	limits    model.Limits
	consumers int

	isTransacted bool // its consumers acknowledge in transactions
	isOftenAway  bool // its consumers stay away after each link, for long enough that the limits are reached
	creation     creation
	changes      []changeKind // what its operator does
}

// creation says when a backlog is created, and by whom.
type creation int

const (
	atStart creation = iota
	lateByOperator
	lateByConsumer
)

// definition says which messages a backlog takes.
type definition struct {
	addresses []string // each an address, or a namespace followed by ".#"
	color     string   // that its selector asks for; empty for no selector
	isTyped   bool     // the selector also has typedConditions
}

// The colors of messages. Every selector also takes white.
const (
	red   = "red"
	blue  = "blue"
	white = "white"
)

func (d definition) address() string { return strings.Join(d.addresses, ",") }

func (d definition) selector() string {
	if d.color == "" {
		return ""
	}
	text := fmt.Sprintf("color IN ('%s', '%s')", d.color, white)
	if d.isTyped {
		text += typedConditions
	}
	return text
}

// typedConditions hold for every message, whether or not it has typedProperties.
const typedConditions = " AND (u IS NULL OR (u = '00000000-0000-0000-0000-0000000000ab' AND c = 'A' AND f = 0.1f))"

func (d definition) covers(address string) bool {
	return slices.ContainsFunc(d.addresses, func(own string) bool {
		prefix, isPattern := strings.CutSuffix(own, "#")
		return own == address || (isPattern && strings.HasPrefix(address, prefix))
	})
}

func (d definition) takes(m *message) bool {
	return d.covers(m.address) && (d.color == "" || m.color == d.color || m.color == white)
}

func (f *flow) pattern() string { return f.namespace + ".#" }

// addresses returns those that are in use from the start.
func (f *flow) addresses() []string {
	if f.isQueue {
		return []string{f.namespace + ".jobs"}
	}
	return []string{f.namespace + ".a", f.namespace + ".b"}
}

// hasQueueName reports whether clients and operators know a backlog as a queue.
func (b *backlog) hasQueueName() bool { return b.isQueue || b.isBound }

// boundQueues returns the pattern of the names of the queues that are bound to a flow's exchange.
func (f *flow) boundQueues() string { return f.exchange() + "-bound.#" }

func (b *backlog) ref() admin.SubscriptionRef {
	if b.hasQueueName() {
		return admin.SubscriptionRef{Name: b.name, Owner: admin.QueueOwner}
	}
	return admin.SubscriptionRef{Name: b.name, Owner: b.owner}
}

func (b *backlog) holdsDeadLetters() bool { return b.flow == nil }

// mayExpire reports whether a backlog can have messages with a time to live. Dead letters have none.
func (b *backlog) mayExpire() bool { return b.flow != nil && b.flow.hasTTL }

// overflow returns the overflow mode that is in force. A backlog without a size limit or a chosen mode drops nothing (G19).
func (b *backlog) overflow() model.Overflow { return b.overflowIf(b.hasSizeLimit()) }

func (b *backlog) overflowIf(isBounded bool) model.Overflow {
	switch {
	case b.limits.Overflow != model.OverflowUnset:
		return b.limits.Overflow
	case b.isQueue && !b.holdsDeadLetters():
		return model.OverflowReject
	case !b.isQueue && b.flow.overflow != model.OverflowUnset:
		return b.flow.overflow
	case !isBounded:
		return model.OverflowReject
	}
	return model.OverflowDropOldest
}

func (b *backlog) hasSizeLimit() bool { return b.limits.MaxMessages > 0 || b.limits.MaxBytes > 0 }

// mayBeTooLarge reports whether a message may exceed the max-bytes of a backlog on its own.
func (b *backlog) mayBeTooLarge(m *message) bool {
	return b.limits.MaxBytes > 0 && uint64(m.size+messageOverhead) > b.limits.MaxBytes
}

func (b *backlog) isExclusive() bool { return !b.isQueue && !b.isShared }

func (b *backlog) String() string {
	set, _ := b.limits.MarshalJSON()
	return fmt.Sprintf("%s of %s on %s %s, shared=%t transacted=%t consumers=%d limits=%s changes=%v",
		b.name, b.owner, b.first.address(), b.first.color, b.isShared, b.isTransacted, b.consumers, set, b.changes)
}

func (p *plan) uses(f feature) bool { return slices.Contains(p.features, f) }

// maybe reports whether to use a feature this time.
func (p *plan) maybe(r random, f feature, percent float64) bool {
	return p.uses(f) && r.chance(percent)
}

// sender is the user who publishes, requests and responds, and who reads the results.
func (p *plan) sender() string { return p.prefix + "sender" }

// owners are the users who consume. Each has a role of the same name.
func (p *plan) owners() []string { return []string{p.prefix + "ann", p.prefix + "bob"} }

func (p *plan) users() []string { return append(p.owners(), p.sender()) }

func (p *plan) serviceAddress() string { return p.prefix + "service.calls" }

func (p *plan) deadLetterNamespace() string { return p.prefix + "dead" }

func newPlan(r random, prefix string, features []feature, faults []FaultKind) *plan {
	p := &plan{prefix: prefix, features: features, faults: faults}
	for i := range 3 {
		f := &flow{namespace: fmt.Sprint(prefix, "flow", i), deadLetters: p.maybe(r, deadLetters, 70)}
		f.isQueue = i > 0 && p.maybe(r, queues, 60)
		f.hasTTL = p.maybe(r, expiry, 50)
		f.isForwarded = i == 0 && p.uses(forwarding)
		if f.isExchange = i > 0 && !f.isQueue && p.maybe(r, exchanges, 80); f.isExchange {
			f.namespace = model.ExchangeAddress(f.namespace, "key")
		}
		p.flows = append(p.flows, f)
		p.addBacklogs(r, f)
	}
	if p.uses(transactions) {
		p.results = &flow{namespace: prefix + "results", isQueue: true}
		p.addPlainQueue(p.results.addresses()[0], p.sender(), p.results)
	}
	if p.uses(fullDeadLetters) {
		p.deadLetterLimits = model.Limits{MaxMessages: 1 + r.Uint64N(4), Overflow: oneOf(r, model.OverflowUnset, model.OverflowReject)}
	}
	p.addDeadLetterQueues()
	return p
}

func (p *plan) addDeadLetterQueues() {
	for _, b := range p.backlogs {
		if b.flow.deadLetters && p.backlog(p.deadLetterQueue(b)) == nil {
			p.addPlainQueue(p.deadLetterQueue(b), b.owner, nil).limits = p.deadLetterLimits
		}
	}
}

func (p *plan) backlog(name string) *backlog {
	if i := slices.IndexFunc(p.backlogs, func(b *backlog) bool { return b.name == name }); i >= 0 {
		return p.backlogs[i]
	}
	return nil
}

// deadLetterQueue returns the address to which a backlog's dead letters move.
func (p *plan) deadLetterQueue(b *backlog) string {
	if b.hasQueueName() {
		return p.deadLetterNamespace() + ".queue:" + b.name
	}
	return p.deadLetterNamespace() + "." + b.owner
}

// addPlainQueue adds a queue without limits or changes.
func (p *plan) addPlainQueue(address, reader string, f *flow) *backlog {
	b := &backlog{name: address, owner: reader, flow: f, isQueue: true, first: definition{addresses: []string{address}}, consumers: 1}
	p.backlogs = append(p.backlogs, b)
	return b
}

func (p *plan) addBacklogs(r random, f *flow) {
	if f.isQueue {
		address := f.addresses()[0]
		p.addBacklog(r, &backlog{name: address, flow: f, isQueue: true, first: definition{addresses: []string{address}}})
		return
	}
	if f.isExchange && r.chance(40) {
		f.overflow = model.OverflowReject
	}
	for i := range 1 + r.IntN(3) {
		b := &backlog{name: fmt.Sprint(f.namespace, "-sub", i), flow: f, isShared: p.maybe(r, sharing, 40), first: p.newDefinition(r, f)}
		if i > 0 && r.chance(30) {
			// Subscriptions with the same definition share their records and their deduplication keys, until one is edited.
			b.first = p.backlogs[len(p.backlogs)-1].first
		}
		if f.isExchange && (i == 0 || r.chance(50)) {
			address := pick(r, append(f.addresses(), f.pattern()))
			name := strings.Replace(f.boundQueues(), "#", fmt.Sprint(i), 1)
			p.addBacklog(r, &backlog{name: name, flow: f, isShared: true, isBound: true, first: definition{addresses: []string{address}}})
			continue
		}
		// A forwarding rule waits while the hub has no subscription, so the first one exists from the start.
		if i > 0 && p.maybe(r, lateCreation, 60) {
			b.creation = oneOf(r, lateByOperator, lateByConsumer)
		}
		p.addBacklog(r, b)
	}
}

func (p *plan) newDefinition(r random, f *flow) definition {
	d := definition{addresses: []string{pick(r, f.addresses())}}
	if p.maybe(r, patterns, 80) {
		d.addresses = oneOf(r, []string{f.pattern()}, []string{f.pattern()}, f.addresses())
	}
	if p.maybe(r, selectors, 50) {
		d.color = oneOf(r, red, blue)
		d.isTyped = p.uses(typedSelectors)
	}
	return d
}

// addBacklog chooses a backlog's consumers, limits and changes.
func (p *plan) addBacklog(r random, b *backlog) {
	p.backlogs = append(p.backlogs, b)
	b.owner = pick(r, p.owners())
	b.isTransacted = p.maybe(r, transactions, 50)
	b.isOftenAway = r.chance(25)
	b.consumers = 1
	if !b.isExclusive() {
		b.consumers += r.IntN(3)
	}
	// Whichever attach arrives first creates such a subscription, so an operator would not know when to begin.
	if b.creation != lateByConsumer {
		b.limits = p.newLimits(r, b)
		b.changes = p.newChanges(r, b)
	}
}

func (p *plan) newLimits(r random, b *backlog) (l model.Limits) {
	if p.maybe(r, limits, 60) {
		l.Overflow = oneOf(r, model.OverflowDropOldest, model.OverflowDropOldest, model.OverflowDropNewest, model.OverflowSuspend,
			model.OverflowReject)
		if b.isBound && r.chance(50) {
			l.Overflow = model.OverflowUnset // so that it follows the bindings
		}
		switch {
		case r.chance(65):
			l.MaxMessages = 5 + r.Uint64N(30)
		case p.uses(largeMessages) && !p.uses(oversized):
			l.MaxBytes = maxBody + messageOverhead + r.Uint64N(maxBody) // every message fits
		default:
			l.MaxBytes = 4<<10 + r.Uint64N(oversizedBody-4<<10)
		}
	}
	if p.maybe(r, limits, 40) {
		l.MaxInFlight = oneOf[uint64](r, 1, 1, 2, 3, 6)
	}
	if p.maybe(r, expiry, 25) {
		l.MaxAgeMS = uint64(r.between(2*maxDelay, 10*time.Second).Milliseconds())
	}
	if p.maybe(r, failingHandlers, 60) || p.maybe(r, crashingHandlers, 30) {
		l.MaxDeliveries = 1 + r.Uint64N(3)
		l.MaxRedeliveryDelayMS = 200 // longer ones would only slow the run down
		l.RedeliveryDelayMS = 1 + r.Uint64N(200)
	}
	if p.maybe(r, slowHandlers, 40) {
		l.AckTimeoutMS = uint64(r.between(time.Second, maxHandling).Milliseconds())
	}
	if !b.isExclusive() && p.maybe(r, sharing, 30) {
		l.MaxActiveConsumers = 1
	}
	// A backlog that keeps its order cannot have priorities.
	if !b.isExclusive() && l.MaxActiveConsumers == 0 && p.maybe(r, priority, 60) {
		l.PriorityDelivery = model.On
	}
	if p.maybe(r, lastValue, 40) {
		l.LastValue = model.On
	}
	return l
}

func (p *plan) newChanges(r random, b *backlog) (kinds []changeKind) {
	if b.isBound || (!b.isQueue && p.maybe(r, edits, 50)) {
		kinds = append(kinds, edit)
	}
	if b.limits.MaxMessages > 0 && p.maybe(r, edits, 50) {
		kinds = append(kinds, setLimit)
	}
	if p.maybe(r, seeks, 40) {
		kinds = append(kinds, seek)
	}
	if !b.hasQueueName() && p.maybe(r, undelete, 40) {
		kinds = append(kinds, deletion)
	}
	if p.maybe(r, redelivery, 70) {
		kinds = append(kinds, redeliver, purge)
	}
	if b.limits.Overflow == model.OverflowSuspend {
		kinds = append(kinds, resume)
	}
	return kinds
}

// policy returns the cluster's policy. With a generator, it varies what an operator might change under load.
func (p *plan) policy(vary *random) model.Policy {
	rules := []model.Rule{
		{Pattern: p.deadLetterNamespace() + ".#", Type: model.Queue, Defaults: p.deadLetterLimits},
		{Pattern: p.probeNamespace() + ".#", AllowReject: true},
		{Pattern: p.serviceAddress(), Distribution: model.Balanced},
		{Pattern: "#"},
	}
	for _, f := range p.flows {
		rule := model.Rule{Pattern: f.pattern(), AllowReject: true, Defaults: model.Limits{Overflow: f.overflow}}
		if p.uses(seeks) {
			rule.RetainAgeMS = uint64(time.Hour.Milliseconds())
		}
		movesDeadLetters := f.deadLetters
		if vary != nil {
			movesDeadLetters = movesDeadLetters && vary.chance(70)
			rule.Defaults.MaxInFlight = oneOf[uint64](*vary, 0, 2, 10)
			rule.DedupMessages = oneOf[uint64](*vary, 0, 10000)
		}
		if movesDeadLetters {
			rule.DeadLetterAddress = p.deadLetterNamespace() + ".${user}"
			rule.DeadLetterExpired = true
		}
		rules = append(rules, rule)
		if f.isExchange {
			// A bound queue has the limits and the dead-letter queue of its name.
			rule.Pattern, rule.RetainAgeMS = f.boundQueues(), 0
			if f.overflow == model.OverflowReject {
				rule.Defaults.Overflow = model.OverflowDropOldest // this must have no effect
			}
			rules = append(rules, rule)
		}
	}
	// Only the expiring queues expire: some by their own rule, and the others by what they inherit from the default rule.
	for i := range rules {
		rules[i].Defaults.ExpiresAfterMS = model.Unlimited
	}
	expiry := model.Limits{ExpiresAfterMS: uint64(queueExpiry.Milliseconds())}
	rules = append(rules, model.Rule{Pattern: p.expiringName("#")}, model.Rule{Pattern: p.expiringName(ownRule + "#"), Defaults: expiry})
	return model.Policy{Default: model.Rule{Defaults: expiry}, Rules: rules}
}

// readable returns the patterns from which an owner may receive. revoked may be nil.
func (p *plan) readable(revoked *flow) []string {
	all := []string{p.deadLetterNamespace() + ".#"}
	for _, f := range p.flows {
		if f != revoked {
			all = append(all, f.pattern())
		}
	}
	return append(all, p.manageable()...)
}

// manageable returns the patterns of the bound queues. They stay readable, so that only the bindings keep a user from a flow.
func (p *plan) manageable() (all []string) {
	for _, f := range p.flows {
		if f.isExchange {
			all = append(all, f.boundQueues())
		}
	}
	return all
}
