// Package bridge moves messages between a router and external AMQP 1.0 brokers, like a shovel in RabbitMQ.
//
// A broker rule (model.BrokerRule) connects an address to a broker, and a bridge runs one direction of such a rule. The bridge is
// a client of both the broker and its own router, with one connection and one link to each. A relay joins the two links, and
// stores nothing:
//
//	source --- message --->  relay  --- message ---> target
//	       <-- outcome ----         <-- outcome ----
//	       <-- credit -----         <-- credit -----
//
// For the direction out, the source is the router and the target is the broker. For the direction in, the roles are swapped. The
// source gets an outcome only after the target has sent an outcome. So when either connection fails, the source still has every
// message that the target may lack. The bridge then closes both connections and reconnects. A bridge never closes a link, because
// that would delete a durable subscription.
//
// The router could instead treat the broker's connection like a client's connection. That design would save a copy, but every
// kind of link would need a second way to attach.
//
// Most sources discard a rejected message, so a bridge passes on a rejection only if an application is involved: a Posthouse
// consumer has rejected the message, or a Posthouse publisher is waiting for the outcome (outcome.go). trace.go detects loops.
//
// If the broker is another Posthouse cluster, a forwarding rule gives stronger guarantees: the target stores each message once
// and in order. See DESIGN.md.
//
// # Terms
//
//   - mode: a rule's setting out, in or waypoint (model.BrokerMode). The mode waypoint uses both directions, to pass an address's
//     messages through the broker. The mode is unrelated to package waypoint, the replicated store.
//   - foreign source: a source that is a broker of an unknown kind, and not a Posthouse cluster (relay.hasForeignSource).
//   - window: the relay's bound on the source's credit plus the unsettled messages. The window is at most the rule's prefetch.
//   - refusal: any outcome of the target other than accepted. After a refusal the relay may pause, with exponential backoff.
//   - parked message: a message that the target can never accept. The relay leaves it unsettled until the connection closes.
//   - trace: a message annotation that lists the bridges that a message has crossed (annotationTrace).
//   - echo: a message that returns to a side that has already had it. The bridge does not forward an echo.
//
// Only for forwarding rules:
//
//   - formation: the ID that a cluster gets when it forms (wire.PropFormation). When several clusters (sites) forward to one
//     cluster (the hub), the hub tells them apart by this ID.
//   - stamp: the metadata that the source attaches to each message, so that the target stores the message once and in order
//     (model.Stamp). The stamp includes the message's number in the source's subscription.
//   - generation: a counter in the stamp that increases with each seek and recovery. Numbers are comparable only within one
//     generation.
//   - floor: the number up to which all messages have left the source's backlog. The target refuses those numbers as stale.
//   - diverged: the source reuses numbers that the target has already seen. The next relay then uses an alias, which is a
//     random suffix of the source's name, so that the target treats the source as new.
//   - notice: a stamp without a message, which reports the source's drops to the target (notifier).
//   - chain: the messages of one address that the target has not accepted yet. Each stamp names its predecessor in the chain.
//   - rewind: the release of all unaccepted messages after a refusal, so that the source resends them in order (order.go).
package bridge
