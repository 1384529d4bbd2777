package system

import (
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// history is what the clients and operators have done and seen. During a run, its records change only within record.
type history struct {
	start          time.Time
	hasVirtualTime bool     // see Options
	firstMembers   []string // the members at the start
	mu             sync.Mutex

	messages      []*message // by id
	deliveries    []*delivery
	linkEnds      []linkEnd
	changes       []*change
	statuses      []status
	faults        []*fault
	calls         []*call
	claims        []*claim
	expiring      []*expiringQueue
	floods        []*flood
	strays        []*stray
	visits        []*visit
	telemetry     []*telemetryLink
	bursts        []telemetryBurst
	consumerLinks []*consumerLink
	probes        []*probe
	audits        []*audit
	dropSamples   []dropSample
	// stableLeaders holds the periods in which no group has had an election. Leaders also move without a fault, for balance.
	stableLeaders []period
	links         int // how many have been numbered

	calmed   moment // when the last fault had been repaired
	drained  moment // when the backlogs were empty
	reported moment // when consumers had got the last gaps

	// usedTimeForDeadLetters is set if the backlogs took longer than the usual limit to empty (see actor.timeForDeadLetters).
	usedTimeForDeadLetters bool

	// problems are what an actor could not do in time, and what it could not make sense of.
	problems []string
}

// moment is a time since the start of the run.
type moment = time.Duration

const never moment = math.MaxInt64 / 2

// period is a time within which something has happened, or has lasted. It ends never if its end is not known.
type period struct{ began, ended moment }

func (p period) overlaps(other period) bool { return p.began <= other.ended && other.began <= p.ended }

func (p period) contains(at moment) bool { return p.began <= at && at <= p.ended }

// extended returns a period that ends later by d.
func (p period) extended(d time.Duration) period { return period{p.began, min(p.ended+d, never)} }

func (p period) String() string {
	if p.ended == never {
		return fmt.Sprintf("%.3f..", p.began.Seconds())
	}
	return fmt.Sprintf("%.3f..%.3f", p.began.Seconds(), p.ended.Seconds())
}

// outcome is what a client was told about a message or a transaction, or has said about a delivery.
type outcome string

const (
	unknown  outcome = "unknown"
	accepted outcome = "accepted"
	rejected outcome = "rejected"
	released outcome = "released"
	failed   outcome = "failed" // modified, with delivery-failed
)

// message is one message of a publisher or of a transacted consumer.
type message struct {
	id       int
	flow     *flow
	address  string
	color    string
	group    string
	key      string // for last-value
	priority uint8
	ttl      time.Duration
	delay    time.Duration
	size     int  // of the body
	isTyped  bool // it has typedProperties
	isPoison bool // handlers fail on it wherever max-deliveries ends that

	sent      period // from the first send until the final outcome
	node      string // of the last send
	link      int    // of the first send
	wasResent bool
	// repeated is when its publisher sent it again after it had been accepted. It is zero if that never happened.
	repeated  period
	isPatient bool // its publisher waits for the end of an outage
	outcome   outcome
	refusal   *amqp.Error
	txn       *transaction // it has the outcome instead
	resultOf  *delivery    // what a transacted consumer has acknowledged with it
}

func (m *message) String() string {
	text := fmt.Sprintf("message %d to %s (%s, %d bytes, group=%q key=%q ttl=%v delay=%v poison=%t) sent %v at %s on link %d, resent=%t: ",
		m.id, m.address, m.color, m.size, m.group, m.key, m.ttl, m.delay, m.isPoison, m.sent, m.node, m.link, m.wasResent)
	if m.wasRepeated() {
		text += fmt.Sprintf("repeated %v, ", m.repeated)
	}
	if m.txn != nil {
		return text + m.txn.String()
	}
	return text + fmt.Sprint(m.outcome, " ", m.refusal)
}

func (m *message) wasRepeated() bool { return m.repeated != period{} }

// consumerLink is one link of a consumer or of a non-durable subscriber.
type consumerLink struct {
	number  int
	backlog *backlog   // nil for a non-durable subscriber
	asked   definition // by a non-durable subscriber
	node    string
	credit  int    // the most messages that it has asked for and not yet settled
	period         // from the attach until the client has left it
	ready   moment // when the attach was answered; never if it was not
}

func (l *consumerLink) String() string {
	source := l.asked.address()
	if l.backlog != nil {
		source = l.backlog.name
	}
	return fmt.Sprintf("%v link %d from %s at %s, with a credit of %d", l.period, l.number, source, l.node, l.credit)
}

// openLink records a link that is about to be attached.
func (h *history) openLink(l *consumerLink) *consumerLink {
	l.number = h.newLink()
	h.record(func() {
		l.period = period{h.now(), never}
		l.ready = never
		h.consumerLinks = append(h.consumerLinks, l)
	})
	return l
}

// stamp sets a moment of the history to the present.
func (h *history) stamp(at *moment) { h.record(func() { *at = h.now() }) }

// transaction is accepted if it has committed, and rejected if it was rolled back or its commit was never sent.
type transaction struct {
	outcome   outcome
	committed period
	err       error
}

func (t *transaction) String() string {
	return fmt.Sprintf("in a transaction: %s %v %v", t.outcome, t.committed, t.err)
}

// delivery is one arrival of a message at a consumer.
type delivery struct {
	message *message
	backlog *backlog   // nil at a non-durable subscriber
	asked   definition // by a non-durable subscriber
	user    string
	node    string
	link    int
	at      moment

	sequence      uint64
	isCopy        bool // of a dropped message
	firstAcquirer bool
	deliveryCount uint32
	gap           *gap
	deadLetter    *deadLetter

	outcome outcome // that the consumer has sent; unknown for none
	settled moment
	txn     *transaction // in which it has sent that

	wantsConfirmation bool   // its link has the receiver settle mode second
	confirmed         moment // when the node confirmed that it was accepted or rejected; 0 if the node did not
}

func (d *delivery) String() string {
	from := "its topic"
	if d.backlog != nil {
		from = d.backlog.name
	}
	text := fmt.Sprintf("%.3f message %d from %s at %s on link %d, sequence=%d copy=%t first-acquirer=%t delivery-count=%d: %s at %.3f",
		d.at.Seconds(), d.message.id, from, d.node, d.link, d.sequence, d.isCopy, d.firstAcquirer, d.deliveryCount,
		d.outcome, d.settled.Seconds())
	if d.txn != nil {
		text += " " + d.txn.String()
	}
	if d.confirmed > 0 {
		text += fmt.Sprintf(" confirmed at %.3f", d.confirmed.Seconds())
	}
	if d.deadLetter != nil {
		text += fmt.Sprintf(" dead letter %+v", *d.deadLetter)
	}
	if d.gap != nil {
		text += fmt.Sprintf(" gap %+v", *d.gap)
	}
	return text
}

// gap is the annotation x-opt-posthouse-gap.
type gap struct {
	messages, total uint64
	causes          map[string]uint64
	ranges          []gapRange
	isUnknown       bool // more messages may be missing
	isUpperBound    bool // fewer messages may be missing
}

func (d *delivery) gapRanges() []gapRange {
	if d.gap == nil {
		return nil
	}
	return d.gap.ranges
}

// gapRange says that some messages were dropped between two sequence numbers, mostly for one cause.
type gapRange struct {
	from, through, messages uint64
	cause                   string
}

// deadLetter is the annotation x-opt-posthouse-dead-letter.
type deadLetter struct {
	subscription, reason string
	sequence             uint64
}

// linkEnd is a link that a node has ended or refused, while its connection stayed open.
type linkEnd struct {
	user    string
	flow    *flow
	backlog *backlog // of a consumer
	node    string
	link    period // from the attach
	err     error
}

// change is one request of an operator, with its repetitions.
type change struct {
	kind    changeKind
	backlog *backlog // or user and flow
	user    string
	flow    *flow
	period
	err         error // if it was refused
	wasRepeated bool  // so an earlier attempt may have taken effect
	byOwner     bool  // the backlog's owner has made it, without a role

	definition  definition    // after a creation or an edit
	maxMessages uint64        // after setLimit
	rewind      time.Duration // of a seek; 0 for one to the latest message
	policy      model.Policy  // after setPolicy
	details     string
}

func (c *change) String() string {
	subject := c.user
	if c.backlog != nil {
		subject = c.backlog.name
	}
	return fmt.Sprintf("%v %s %s %s %v", c.period, c.kind, subject, c.details, c.err)
}

// status is what the admin API has said about a backlog.
type status struct {
	backlog   *backlog
	asked, at moment
	admin.Subscription
}

// oldestAge returns the age of the oldest message, or 0 if the backlog is empty.
func (s status) oldestAge() time.Duration {
	age, _ := time.ParseDuration(s.OldestAge) // it is empty without a message
	return age
}

func (s status) isBlockedBy(reason string) bool {
	return slices.ContainsFunc(s.BlockedReasons, func(r admin.BlockedReason) bool { return r.Reason == reason })
}

// fault is one fault at one node.
type fault struct {
	kind    FaultKind
	node    string
	details string
	period
}

// memberChange is recorded like a fault, because it moves leaders and ends connections. Its node is empty.
const memberChange FaultKind = "change-of-members"

func (f *fault) isAtMember() bool { return f.node != Router && f.node != Edge && f.node != Site }

// mayIsolate reports whether a fault can keep a node from the quorum.
func (f *fault) mayIsolate(node string) bool {
	isOnItsPath := f.node == node || f.isAtMember() || (f.node == Router && node == Edge)
	return isOnItsPath && f.kind != ShortDisk && f.kind != WrongClock
}

// mayMoveLeaders reports whether a fault can keep a member from counting toward a quorum.
func (f *fault) mayMoveLeaders() bool {
	return f.isAtMember() && f.kind != WrongClock && f.kind != ShortDisk
}

func (f *fault) String() string {
	return fmt.Sprintf("%v %s %s %s", f.period, f.kind, f.node, f.details)
}

// call is one request to the service.
type call struct {
	id      int
	link    int // on which its reply is expected
	sent    moment
	served  int   // how often a responder has received it
	replies []int // the links on which a reply has arrived
}

func (h *history) now() moment { return time.Since(h.start) }

// record calls f, which may read and change the history, and must not block.
func (h *history) record(f func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	f()
}

// newLink returns a number that no other link has.
func (h *history) newLink() (number int) {
	h.record(func() {
		h.links++
		number = h.links
	})
	return number
}

func (h *history) problem(format string, args ...any) {
	text := fmt.Sprintf("%.3f ", h.now().Seconds()) + fmt.Sprintf(format, args...)
	h.record(func() { h.problems = append(h.problems, text) })
}

func (s status) String() string {
	return fmt.Sprintf("%.3f %s: %d messages of %d bytes, %d in flight, %d enqueued, %d acknowledged, %d superseded, "+
		"dropped %v, %d unreported, %d kept, oldest %s, %v",
		s.at.Seconds(), s.Name, s.Messages, s.Bytes, s.InFlight, s.Enqueued, s.Acknowledged, s.Superseded,
		s.Causes, s.Unreported, s.Recoverable.Messages, s.OldestAge, s.BlockedReasons)
}
