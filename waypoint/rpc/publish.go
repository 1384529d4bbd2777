package rpc

import "github.com/posthouse/posthouse/waypoint/model"

// PublishBatch hands messages to a shard, in the order of their numbers (agent to leader). Numbers are those of the session's lane,
// without holes.
type PublishBatch struct {
	Items []PublishItem
}

// PublishItem is one numbered message.
type PublishItem struct {
	StreamSeq uint64
	// Void: its publisher has been told that the outcome is unknown. If N is not in the shard's state yet it counts as refused and is not
	// kept. Address and Payload are empty.
	Canceled bool
	// Queued: the address is a queue, so it is refused if nothing is kept of it for whoever comes, whoever else wants the message.
	ToQueue bool
	Address string
	Payload []byte // the encoded AMQP message, or the beginning of a large one
	// Upload has the rest of a large message, of Rest bytes; both are 0 if Payload is all. It is kept whole before the publish is sent.
	Upload, TailSize uint64
	// TargetSub is the subscription that the message is for, of all on the address; 0: it is for all. If that one is gone it is for whoever shares a subscription there,
	// or refused.
	TargetSub uint64
	// Key is what the message is known by if it comes again; nil: it never does.
	Key *model.DedupKey
}

// PublishAck says what became of all publishes of the lane up to and including Through that were not answered yet: kept, but
// for the ones listed (leader to agent).
type PublishAck struct {
	Through    uint64
	Exceptions []PublishException
}

// PublishException is the answer to a publish that was not kept. One without a Refusal was wanted by no subscription.
type PublishException struct {
	StreamSeq uint64
	Refusal   *model.Refusal
}

// Unmatched tells that no subscription wanted the message: the rule for direct messages applies.
func (e PublishException) Unmatched() bool { return e.Refusal == nil }

// RefusedPublish is a refused number of a lane.
type RefusedPublish struct {
	StreamSeq uint64
	Refusal   model.Refusal
}

// AckRefusals tells the shard that the router knows all refusals up to and including Through (agent to leader).
type AckRefusals struct {
	Through uint64
}

// TopicStatus tells which addresses refuse publishes now, as a change to what was said before in this session; a session
// begins with none (leader to agent).
type TopicStatus struct {
	Refusing []TopicRefusal
	Cleared  []string
	// Pressure is what all topics of the shard are under now: not a change, but how it is.
	Pressure Pressure
}

// TopicRefusal is an address at which a limit refuses.
type TopicRefusal struct {
	Address string
	Refusal model.Refusal
}

// SelectorStatus tells which messages to an address are refused now, if not all: those that subscriptions select which are at a limit. It is the whole list; a session begins with
// none (leader to agent).
type SelectorStatus struct {
	Address  string
	Refusing []SelectorRefusal
}

// SelectorRefusal is a selector whose messages a limit refuses.
type SelectorRefusal struct {
	Selector string
	Refusal  model.Refusal
}

// StreamExpired tells that the session's lane is no longer known: what is unanswered in it is unknown (leader to agent). It may
// come instead of Welcome. It ends the session; the agent opens the next one without a lane.
type StreamExpired struct{}
