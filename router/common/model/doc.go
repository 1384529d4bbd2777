// Package model defines the domain types that the router, the waypoint and the command line share: subscription limits, address
// and user policies, drop causes, gaps, refusals and deduplication keys. The package holds no state and does no I/O.
//
// Limits and policies are described by field tables (LimitFields, Fields and UserFields). The code for configuration keys, policy
// files, command-line flags, link properties, validation, inheritance, JSON and the binary encoding iterates over these tables.
//
// To add a limit, see "A limit" in ARCHITECTURE.md.
//
// # Terms
//
// Four words also have a sense that the glossary does not give. A "bound" is a limit that is neither unset nor [Unlimited]
// ([Bound]). A "direct" broker rule sends messages to the broker without storing them ([BrokerRule.Direct]). The mode
// [BrokerWaypoint] sends an address's messages through an external broker, and does not refer to the part of a node. In a
// forwarding rule, the "backlog" is the whole subscription in which messages wait at the sending cluster.
//
//   - segment: a part of an address between the separators '.' and '/'.
//   - canonical: the spelling of an address or pattern that is stored and compared; see amqp.CanonicalAddress and [ParsePattern].
//   - system address, system user: a name that begins with '$'. Such names are reserved for Posthouse, as is [QueueOwner].
//   - list, element: a list is several addresses or patterns, the elements, in one string: "orders.paid,orders.refund.#". A list
//     is used wherever a subscription's address would be, and counts as a pattern.
//   - shape: a pattern without its literal text. "a.*.b" and "c.*.d" have the same [PatternShape].
//   - binding: an exchange and a key that select messages for a bound queue. A [Binding] is stored as elements of a list.
//   - rule: the settings for the addresses that match one pattern ([Rule]). The most specific rule wins, and inherits most unset
//     fields from the "default rule", Policy.Default.
//   - conflict: two rules match the same address, and neither pattern is more specific ([Conflict]).
//   - unset, built-in: a zero field is unset, and takes its value from the next source: operator, client, policy, and finally the
//     built-in value ([Policy.BuiltinRule]). Unlimited and [Off] are explicit values.
//   - bounded: a backlog that has max-messages or max-bytes ([Limits.IsBounded]).
//   - effective limits: the requested limits after [Policy.Resolve] has filled in the defaults and applied the caps.
//   - prepared: [Policy.Prepare] has resolved inheritance and built the indexes. The policy must not change afterwards.
//   - live subscriber: a non-durable subscriber.
//   - isolated: a partitioned router cannot tell whether an address has a durable subscription. [Isolated] says what the router
//     then does with a publish.
//   - outage: a lack of quorum, uplink, memory or disk. [Outage] says whether requests wait or fail.
//   - cause, reason: a [Cause] says why a subscription dropped a message, and a [Reason] says why a publish was refused.
//   - version: a subscription numbers its drops 1, 2, 3 and so on. A [Gap] covers a span of these numbers, the versions.
//   - feed: the messages that a shard stores for one address and selector. Several subscriptions can share a feed.
//   - reader: a non-durable link with a start position, which gets a subscription for its lifetime ([ReaderPrefix]).
//   - bridge: one direction of a broker rule or a forwarding rule ([Bridge]).
//   - stamp, notice: a [Stamp] accompanies each forwarded message, so that the receiving cluster stores the message once and in
//     order. A notice is a stamp without a message, which only reports the state of the sending subscription.
//   - generation: a number in a stamp that increases with each seek and recovery. Message numbers are comparable only within one
//     generation.
package model
