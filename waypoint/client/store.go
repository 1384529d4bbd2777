package client

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/model"
)

// Verdict says what to do with a publish.
type Verdict uint8

const (
	// Direct: nobody needs it kept.
	Direct Verdict = iota
	// Captured: hand it to Publish; its answer comes from there alone.
	Captured
	// Withhold: keep it waiting and ask again after OnChange: there is no room, or it is not known yet whether it is captured.
	Withhold
	// Refuse: reject it, to direct subscribers, too: nobody gets a copy.
	Refuse
)

func (v Verdict) String() string {
	return [...]string{"direct", "captured", "withhold", "refuse"}[v&3]
}

// Admission is the answer of Admit.
type Admission struct {
	Verdict Verdict
	Err     *amqp.Error // of Refuse, and of Withhold with a Timeout; shared, not to be changed
	// Timeout, if set, is how long a publish may be withheld before it is rejected with Err.
	Timeout time.Duration
	// Partitioned is set, together with Err, when the router cannot reach the leader that it needs.
	//
	// With Direct, the address may have a durable subscription that the router does not know. The publish must be
	// counted with Pass if it has a live subscriber, and rejected with Err otherwise; while Timeout is set it waits
	// instead, because meta may only be changing its leader.
	//
	// With Captured, the publish will probably be rejected, so live subscribers must not get a copy yet.
	Partitioned bool
	// Selected are, of Captured, those that are refused all the same; mostly none.
	Selected Selected
	Queue    bool // of Captured: the address is a queue
}

// Publish is a captured publish.
type Publish struct {
	Address string
	Payload []byte // the encoded message, or its beginning; the agent's until the receipt is answered
	Rest    Rest   // what follows Payload in a large message, else nil. The agent closes it. If it fails there is no answer.
	Settled bool   // its publisher doesn't listen; it takes the lane like any other
	Receipt Receipt
	Key     *model.DedupKey // what it is known by if it comes again, as Agent.Deduplication says; nil: it never does
	Queue   bool            // refuse it unless the address has a queue
	Only    uint64          // the subscription that it is for; 0: all

	// Over is closed when nobody waits for the answer any more: the publish is not sent then, or not again. nil: never.
	Over <-chan struct{}
}

// Receipt hears what became of a publish: exactly once, on a goroutine of the agent, under none of its locks. It must not block.
type Receipt interface {
	Answered(Answer)
}

// Answer is what became of a publish.
type Answer struct {
	Kind AnswerKind
	Err  *amqp.Error // of RefusedAnswer and UnknownAnswer
}

// AnswerKind is the kind of an Answer.
type AnswerKind uint8

const (
	// KeptAnswer: it is on the disks of a majority.
	KeptAnswer AnswerKind = iota + 1
	// NoViewAnswer: no subscription wanted it; the rule for direct messages applies.
	NoViewAnswer
	// RefusedAnswer: it is not kept, and known not to be.
	RefusedAnswer
	// UnknownAnswer: it may be kept or not, and won't be known in time. The publisher must not be told either.
	UnknownAnswer
)

func (k AnswerKind) String() string {
	switch k {
	case KeptAnswer:
		return "kept"
	case NoViewAnswer:
		return "no-view"
	case RefusedAnswer:
		return "refused"
	case UnknownAnswer:
		return "unknown"
	}
	return "answer-0"
}
