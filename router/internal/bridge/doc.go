// Package bridge moves messages between a router and external AMQP 1.0 brokers.
//
// A bridge runs one direction of a broker rule. It is a client of both the broker and its own router, with one connection
// and one link to each, and stores nothing:
//
//	source --- message --->  relay  --- message ---> target
//	       <-- outcome ----         <-- outcome ----
//	       <-- credit -----         <-- credit -----
//
// For the direction out, the source is the router and the target is the broker. For in, they are swapped. The source gets an
// outcome only after the target has sent one, so when either connection fails, the source still has every message that the
// target may not have. The bridge then closes both connections and starts over. It never closes a link, because that would
// delete a durable subscription.
//
// The router could instead treat the broker's connection like a client's. That would save a copy, but every kind of link
// would need a second way to attach.
//
// A rejection makes most sources discard the message, so a bridge passes one on only from a consumer or to a publisher;
// see outcome.go. trace.go detects loops.
//
// If the broker is another Posthouse cluster, a forwarding rule gives stronger guarantees; see DESIGN.md.
package bridge
