package admin

import "time"

// EventsAddress is the topic on which nodes publish subscription events. Any client may subscribe to the topic, with a durable or
// a non-durable subscription.
const EventsAddress = "$events.subscription"

// Event reports a change in a subscription. An Event is the JSON body of a message on [EventsAddress]. The message also carries
// the first three fields as the application properties "event", "subscription" and "address".
type Event struct {
	Event        string    `json:"event" doc:"The kind of event. The API description lists the values."`
	Subscription string    `json:"subscription" doc:"Subscription name."`
	Address      string    `json:"address" doc:"The subscription's address."`
	ID           uint64    `json:"id" doc:"Subscription ID."`
	Owner        string    `json:"owner" doc:"The subscription's owner."`
	Shard        uint32    `json:"shard" doc:"The subscription's shard."`
	Node         string    `json:"node" doc:"The node that published the event."`
	Time         time.Time `json:"time" doc:"When it happened."`

	Limit    string `json:"limit,omitempty" doc:"In limit events, the nearest limit: max-messages, max-bytes, max-age or disk."`
	Max      uint64 `json:"max,omitempty" doc:"The value of that limit, in messages, bytes or seconds."`
	Used     uint64 `json:"used,omitempty" doc:"How much of that limit is used. Absent for max-age."`
	Overflow string `json:"overflow,omitempty" doc:"The overflow mode that now applies. Absent for max-age and in limit-cleared."`

	Messages uint64            `json:"messages,omitempty" doc:"Messages dropped since the previous such event, held back, or tracked in memory."`
	Causes   map[string]uint64 `json:"causes,omitempty" doc:"In a dropped event, the count in messages by cause."`
	Dropped  uint64            `json:"dropped,omitempty" doc:"Messages dropped since the creation."`

	Seq uint64 `json:"seq,omitempty" doc:"The sequence number of the message that holds back others."`

	By              string     `json:"by,omitempty" doc:"What created the subscription: link, operator or policy."`
	Reason          string     `json:"reason,omitempty" doc:"Why the subscription was removed."`
	RestorableUntil *time.Time `json:"restorableUntil,omitempty" doc:"Until when a removed subscription can be undeleted."`
}
