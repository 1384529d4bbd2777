// Package bridge moves messages between a router and external AMQP 1.0 brokers, like a shovel in RabbitMQ.
//
// A bridge runs one direction of a broker rule. The bridge is a client of both the broker and its own router, with one connection
// and one link to each. A relay joins the two links, and stores nothing:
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
// Most sources discard a rejected message, so a bridge passes on a rejection only if it comes from a consumer or goes to a
// publisher (outcome.go). trace.go detects loops.
//
// If the broker is another Posthouse cluster, a forwarding rule gives stronger guarantees; see DESIGN.md.
package bridge
