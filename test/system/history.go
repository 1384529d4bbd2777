package system

import (
	"fmt"
	"math"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// history is what the clients and operators have done and seen. During a run, its records change only within record.
type history struct {
	start time.Time
	mu    sync.Mutex

	messages   []*message // by id
	deliveries []*delivery
	linkEnds   []linkEnd
	changes    []*change
	statuses   []status
	faults     []*fault
	calls      []*call
	claims     []*claim
	expiring   []*expiringQueue
	telemetry  []*telemetryLink
	links      int // how many have been numbered

	calmed   moment // when the last fault had been repaired
	drained  moment // when the backlogs were empty
	reported moment // when consumers had got the last gaps

	// problems are what an actor could not do in time, and what it could not make sense of.
	problems []string
}

// moment is a time since the start of the run.
type moment = time.Duration

const never moment = math.MaxInt64 / 2

// period is a time within which something has happened, or has lasted. It ends never if its end is not known.
type period struct{ began, ended moment }

func (p period) overlaps(other period) bool { return p.began <= other.ended && other.began <= p.ended }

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
	isPoison bool // handlers fail on it wherever max-deliveries ends that

	sent      period // from the first send until the final outcome
	node      string // of the last send
	link      int    // of the first send
	wasResent bool
	isPatient bool // its publisher waits for the end of an outage
	outcome   outcome
	refusal   *amqp.Error
	txn       *transaction // it has the outcome instead
	resultOf  *delivery    // what a transacted consumer has acknowledged with it
}

func (m *message) String() string {
	text := fmt.Sprintf("message %d to %s (%s, %d bytes, group=%q key=%q ttl=%v delay=%v poison=%t) sent %v at %s on link %d, resent=%t: ",
		m.id, m.address, m.color, m.size, m.group, m.key, m.ttl, m.delay, m.isPoison, m.sent, m.node, m.link, m.wasResent)
	if m.txn != nil {
		return text + m.txn.String()
	}
	return text + fmt.Sprint(m.outcome, " ", m.refusal)
}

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
	isUnknown       bool // more messages may be missing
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

	definition  definition    // after a creation or an edit
	maxMessages uint64        // after setLimit
	rewind      time.Duration // of a seek; 0 for one to the latest message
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
		"dropped %v, %d unreported, %d kept, %v",
		s.at.Seconds(), s.Name, s.Messages, s.Bytes, s.InFlight, s.Enqueued, s.Acknowledged, s.Superseded,
		s.Causes, s.Unreported, s.Kept.Messages, s.BlockedReasons)
}
