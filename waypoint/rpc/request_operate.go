package rpc

import "math"

// Requests of operators to a shard's leader: their op, and the JSON bodies of request and response. All are idempotent by content. A
// subscription without a cursor there is refused with amqp:not-found.
const (
	// OpPeek shows messages of a backlog and takes none: PeekRequest, PeekResponse.
	OpPeek = "peek"
	// OpGiveUp gives up messages of a backlog: GiveUpRequest, GiveUpResponse. It is answered when that is applied.
	OpGiveUp = "give-up"
	// OpTryGiveUp tells what OpGiveUp would give up: GiveUpRequest, TryGiveUpResponse. Nothing is changed. It is a request of its own, so that a
	// leader which does not know it refuses, and does not do it.
	OpTryGiveUp = "try-give-up"
	// OpPause has nothing delivered until a time, or until it is taken back: PauseRequest, empty response. It is answered when that is applied.
	OpPause = "pause"
	// OpRequeue sends dead letters of a subscription back to where they came from: RequeueRequest, RequeueResponse. It is answered when they are there.
	OpRequeue = "requeue"
)

// RequeueRequest is the body of OpRequeue.
type RequeueRequest struct {
	Sub          uint64 `json:"sub"`                    // that has the dead letters
	From         uint64 `json:"from,omitempty"`         // position to begin at
	Through      uint64 `json:"through,omitempty"`      // ... and to end at; 0: the last
	Count        int    `json:"count"`                  // at most PeekMost
	Subscription string `json:"subscription,omitempty"` // only those of a subscription of that name
	To           string `json:"to,omitempty"`           // publish them there instead, to all
}

// RequeueResponse answers OpRequeue. Next is where to go on, 0 at the end.
type RequeueResponse struct {
	Requeued uint64           `json:"requeued"`
	Busy     uint64           `json:"busy,omitempty"` // some receiver has them
	Failed   []RequeueFailure `json:"failed,omitempty"`
	Next     uint64           `json:"next,omitempty"`
}

// RequeueFailure is a message that stays, and why.
type RequeueFailure struct {
	Seq   uint64 `json:"seq"`
	Error string `json:"error"`
}

// PauseRequest is the body of OpPause. At most one of For and Until is set; with neither, delivery resumes.
type PauseRequest struct {
	Sub   uint64 `json:"sub"`
	For   int64  `json:"for,omitempty"`   // milliseconds, or UntilResumed
	Until int64  `json:"until,omitempty"` // Unix milliseconds on the quorum's wall clock
}

// UntilResumed is a time that never comes.
const UntilResumed = math.MaxInt64

// PeekRequest is the body of OpPeek.
type PeekRequest struct {
	Sub   uint64 `json:"sub"`
	From  uint64 `json:"from,omitempty"` // position to begin at
	Count int    `json:"count"`          // at most PeekMost
}

// MaxPeekMessages bounds the messages of one PeekResponse, PeekBytes what each has of its payload.
const (
	MaxPeekMessages = 100
	MaxPeekBytes    = 16 << 10
)

// PeekResponse answers OpPeek.
type PeekResponse struct {
	Messages []PeekedMessage `json:"messages,omitempty"`
	More     bool            `json:"more,omitempty"` // there are more behind
}

// PeekedMessage is a message of a backlog.
type PeekedMessage struct {
	Seq     uint64       `json:"seq"`
	Time    int64        `json:"time"`              // when it was kept, Unix milliseconds
	Expires int64        `json:"expires,omitempty"` // when it is given up, likewise; 0: never
	Size    uint64       `json:"size"`              // of the encoded message
	Payload []byte       `json:"payload"`           // of that, the beginning
	State   MessageState `json:"state"`
	Failed  uint32       `json:"failed,omitempty"` // deliveries
	Since   int64        `json:"since,omitempty"`  // of MessageInFlight: when it went out, Unix milliseconds
}

// MessageState is where a message of a backlog is.
type MessageState string

const (
	MessageWaiting  MessageState = "waiting"   // nobody has it
	MessageInFlight MessageState = "in-flight" // the subscriber has it, or will in a moment
	MessageParked   MessageState = "parked"    // undeliverable to the present link: it waits for another
	MessageMoving   MessageState = "moving"    // on its way to the dead letters, or back from there
	MessageInDoubt  MessageState = "unsure"    // the leader has changed, and the subscriber's node has not said whether it has it
)

// DropMessagesRequest is the body of OpGiveUp. One of Seq and Through is set.
type DropMessagesRequest struct {
	Sub     uint64 `json:"sub"`
	Seq     uint64 `json:"seq,omitempty"`     // this message alone
	Through uint64 `json:"through,omitempty"` // all up to this position
}

// DropMessagesResponse answers OpGiveUp.
type DropMessagesResponse struct {
	Total uint64 `json:"total"`          // messages given up so ever, with these: a repeated request can't say how many it was
	Gone  bool   `json:"gone,omitempty"` // Seq was no longer, or never, of the backlog
}

// DryRunDropResponse answers OpTryGiveUp.
type DryRunDropResponse struct {
	Amount
	InFlight uint64 `json:"in_flight,omitempty"` // of these, messages that the subscriber has
	Gone     bool   `json:"gone,omitempty"`      // as of OpGiveUp
}
