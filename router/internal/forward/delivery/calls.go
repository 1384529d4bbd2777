package delivery

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// The requests of a client connection that have no reply yet are counted, so that a drain can wait for them.
// Outcomes do not show that, because a server may acknowledge a request before it runs it.
//
// Replies are not matched with their requests, which would take memory for each call. A count that is too high delays a
// drain until its deadline. One that is too low closes the connection early, and the client sends its reply elsewhere.

// CallPart is the part that a message plays in a request and its reply.
type CallPart uint8

// The parts of a call.
const (
	NoCall      CallPart = iota
	CallRequest          // it has a reply-to
	CallReply            // it has a correlation-id, but no reply-to
)

// CallPartOfPayload classifies an encoded message, of which it needs only the sections before the body.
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
// The methods are safe for concurrent use. Those that count do nothing on a nil *CallCounter.
type CallCounter struct {
	incoming openCalls // requests that the client has received
	outgoing openCalls // requests that the client has sent
	refused  atomic.Bool
}

// Received counts a message that the client has been sent.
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

// Failed counts a message from the client that was not accepted. Such a request gets no reply.
func (c *CallCounter) Failed(part CallPart) {
	if c != nil && part == CallRequest {
		c.outgoing.end()
	}
}

// OwesReplies reports whether the client has not answered all requests that it has received.
func (c *CallCounter) OwesReplies() bool { return c.incoming.any() }

// AwaitsReplies reports whether the client has sent requests that are not answered.
func (c *CallCounter) AwaitsReplies() bool { return c.outgoing.any() }

// Refuse stops or resumes giving the client jobs from balanced and closest addresses. Replies are not jobs.
func (c *CallCounter) Refuse(refused bool) { c.refused.Store(refused) }

// Refuses reports whether the client must not get a message of a balanced or closest address.
func (c *CallCounter) Refuses(part CallPart) bool {
	if c == nil || !c.refused.Load() {
		return false
	}
	// A job may have a correlation-id too, for tracing. It is no reply if the client has never sent a request.
	mayBeReply := part == CallReply && c.outgoing.wasUsed()
	return !mayBeReply
}

// RefusesAll is like Refuses for any message. A client that has ever sent a request may need its credit for replies.
func (c *CallCounter) RefusesAll() bool { return c != nil && c.refused.Load() && !c.outgoing.wasUsed() }

const (
	// callPeriod is how long an unanswered request is counted as open at least. It is in doubt after twice that.
	callPeriod = time.Minute
	// minReplyWait is the shortest silence after which the requests in doubt count as lost.
	minReplyWait = time.Second
)

// openCalls counts the unanswered requests in one direction, by period. With a single count, one lost reply would make a busy
// connection look unfinished forever.
//
// A count that outlasts a whole period is in doubt. Its replies may be lost, or the client may always have that many calls
// in progress. In the second case replies keep coming, so the count matters only until they stop.
type openCalls struct {
	mu                         sync.Mutex
	current, previous, inDoubt int
	began                      time.Time // the current period; zero before the first request

	lastMessage time.Time     // of the last request or reply
	longestWait time.Duration // the longest silence before a reply; it halves with each period
}

// rotateLocked begins a new period if the current one is over.
func (o *openCalls) rotateLocked() {
	switch age := time.Since(o.began); {
	case age >= 2*callPeriod:
		// Both counts have outlasted a whole period.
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

// end counts a reply for the newest request, so that the old ones which have no reply come into doubt.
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
		return // it only looks like a reply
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
