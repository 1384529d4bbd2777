// Package subscriber sends direct messages, which are routed in memory instead of being read from the store, to the non-durable
// receivers of clients.
//
// A [Subscriber] gets messages in two ways. A topic offers copies through the subscriber's [Group], and a copy waits in the
// subscriber's buffer if the client has no credit. A temporary queue or an anycast balancer buffers the messages itself, and
// passes a message to the subscriber only if the client can take the message at once.
//
// # Terms
//
// Package delivery defines copy, part, reference, accepted on enqueue, end to end, bundle and stream.
//
//   - tick: the unit of time for the timeouts, half a second ([TickInterval]).
//   - window: the bounds on the copies in a subscriber's buffer (buffer.Window). This is not the window that max-in-flight sets.
//   - taken: a copy normally counts as taken as soon as it is sent to the client. But once the client has maxPrefetch copies
//     without an outcome, each further copy counts as taken only when the client settles it.
//   - active: a subscriber is active for [ActiveTicks] after taking or settling a message, and otherwise "idle".
//   - paced: a paced message slows its publisher down, because the publisher does not get the message's credit back yet. The
//     credit is returned when a subscriber takes the message, or when no active subscriber is waiting for the message.
//   - group: one user's subscribers to one address or pattern ([Group]), which are the group's "members". These words have
//     nothing to do with Raft groups or the cluster's members.
//   - joined: a member's serial number in its group (membership.joined). A range of these numbers identifies a set of members.
//   - distributor: the goroutine that makes the copies of a message, normally the goroutine that read the message.
//   - work: the estimated time to evaluate selectors and to make copies.
//   - allowance: the work that a distributor may do for the subscribers of one user (User.allowance).
//   - worker: a user's own goroutine, which serves the subscribers that exceed the allowance.
//   - job: a message that a worker still has to offer to some members of a group (fanoutJob).
//   - receipt: the object that gets the outcome of a copy that can be redelivered ([Receipt]).
package subscriber
