package delivery

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// A call is a request and its reply. The router counts the unanswered requests of each client connection, so that a node that is
// being drained can wait for the replies before closing the connection. Waiting for the requests' outcomes is not enough, because
// a server may acknowledge a request before executing it.
//
// Replies are not matched to requests, because that would take memory for each call, so the count is approximate. If the count is
// too high, the drain lasts until its deadline. If the count is too low, the connection closes early, and the client sends the
// reply over another connection.

// CallPart says whether a message is a request, a reply or neither.
type CallPart uint8

// The values of CallPart.
const (
	NoCall      CallPart = iota
	CallRequest          // has a reply-to
	CallReply            // has a correlation-id, but no reply-to
)

// CallPartOfPayload classifies an encoded message. Only the sections before the body are needed.
func CallPartOfPayload(payload []byte) CallPart {
	var s amqp.Sections
	if _, err := s.ScanHead(payload); err != nil {
		return NoCall
	}
	return CallPartOf(&s)
}

// CallPartOf classifies a scanned message.
func CallPartOf(s *amqp.Sections) CallPart {
	if !s.Has(amqp.SectionProperties) {
		return NoCall
	}
	if replyTo, _ := s.Property(amqp.PropertyReplyTo); replyTo != nil {
		return CallRequest
	}
	if id, _ := s.Property(amqp.PropertyCorrelationID); id != nil {
		return CallReply
	}
	return NoCall
}

// CallCounter counts the open calls of one client connection, in both directions. The zero value is ready to use.
//
// The methods are safe for concurrent use. Received, Published and Failed do nothing on a nil *CallCounter.
type CallCounter struct {
	incoming openCalls // requests that the client has received
	outgoing openCalls // requests that the client has sent
	refused  atomic.Bool
}

// Received counts a message that was sent to the client.
func (c *CallCounter) Received(part CallPart) {
	switch {
	case c == nil:
	case part == CallRequest:
		c.incoming.begin()
	case part == CallReply:
		c.outgoing.end()
	}
}

// Published counts a message from the client.
func (c *CallCounter) Published(part CallPart) {
	switch {
	case c == nil:
	case part == CallRequest:
		c.outgoing.begin()
	case part == CallReply:
		c.incoming.end()
	}
}

// Failed records that a message from the client was not accepted. If the message was a request, no reply will come, so the
// request no longer counts as open.
func (c *CallCounter) Failed(part CallPart) {
	if c != nil && part == CallRequest {
		c.outgoing.end()
	}
}

// OwesReplies reports whether the client has received requests and not yet answered them.
func (c *CallCounter) OwesReplies() bool { return c.incoming.any() }

// AwaitsReplies reports whether the client has sent requests that are not answered.
func (c *CallCounter) AwaitsReplies() bool { return c.outgoing.any() }

// SetRefusesJobs stops or resumes giving the client jobs. A job is a message, other than a reply, to a balanced or closest
// address. Such an address passes each message to only one of its consumers.
func (c *CallCounter) SetRefusesJobs(refused bool) { c.refused.Store(refused) }

// Refuses reports whether the client must not get a message of a balanced or closest address.
func (c *CallCounter) Refuses(part CallPart) bool {
	if c == nil || !c.refused.Load() {
		return false
	}
	// Replies are still allowed. But a job may look like a reply, because it may have a correlation-id for tracing. So the
	// message counts as a reply only if the client has ever sent a request.
	mayBeReply := part == CallReply && c.outgoing.wasUsed()
	return !mayBeReply
}

// RefusesAll reports whether Refuses is true for every message. It returns false for a client that has ever sent a request,
// because that client must still be able to receive replies.
func (c *CallCounter) RefusesAll() bool { return c != nil && c.refused.Load() && !c.outgoing.wasUsed() }

const (
	// callPeriod is the length of the periods by which openCalls groups requests. An unanswered request counts as open for the
	// rest of its period and all of the next. After that the request is "in doubt": its reply may be lost.
	callPeriod = time.Minute
	// minReplyWait is the minimum time without any request or reply after which the requests in doubt count as lost.
	minReplyWait = time.Second
)

// openCalls counts the unanswered requests in one direction, by the period in which they were made. With a single counter, one
// lost reply would make a busy connection look unfinished forever.
//
// A request that outlasts a whole period is in doubt. Its reply may be lost, or the client may simply always have calls in
// progress. A busy client keeps exchanging messages, so requests in doubt count as lost once the connection has been silent for
// twice longestWait, and for at least minReplyWait.
//
// For example, an unanswered request from the first minute is in doubt after the second minute. If longestWait is then 3 s, the
// request counts as lost after 6 s without a request or a reply.
type openCalls struct {
	mu                         sync.Mutex
	current, previous, inDoubt int
	began                      time.Time // start of the current period; zero before the first request

	lastMessage time.Time     // time of the last request or reply
	longestWait time.Duration // the longest silence before a reply; halved each period
}

// rotateLocked begins a new period if the current one is over.
func (o *openCalls) rotateLocked() {
	switch age := time.Since(o.began); {
	case age >= 2*callPeriod:
		// At least two periods have passed, so the requests in both current and previous have outlasted a whole period.
		o.inDoubt += o.previous + o.current
		o.previous = 0
		o.began = time.Now()
	case age >= callPeriod:
		o.inDoubt += o.previous
		o.previous = o.current
		o.began = o.began.Add(callPeriod)
	default:
		return
	}
	o.current = 0
	o.longestWait /= 2
}

func (o *openCalls) begin() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.rotateLocked()
	o.current++
	o.lastMessage = time.Now()
}

// end attributes a reply to the newest request, so that old unanswered requests eventually count as in doubt.
func (o *openCalls) end() {
	o.mu.Lock()
	defer o.mu.Unlock()
	switch {
	case o.current > 0:
		o.current--
	case o.previous > 0:
		o.previous--
	case o.inDoubt > 0:
		o.inDoubt--
	default:
		return // no request is open, so the message only looks like a reply
	}
	now := time.Now()
	o.longestWait = max(o.longestWait, now.Sub(o.lastMessage))
	o.lastMessage = now
}

func (o *openCalls) any() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.began.IsZero() {
		return false
	}
	o.rotateLocked()
	mayStillReply := time.Since(o.lastMessage) < max(minReplyWait, 2*o.longestWait)
	return o.current+o.previous > 0 || (o.inDoubt > 0 && mayStillReply)
}

func (o *openCalls) wasUsed() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return !o.began.IsZero()
}
