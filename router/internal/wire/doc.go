// Package wire defines what routers send each other on top of AMQP: link names, properties, annotations, delivery tags, the
// edge control messages and the framing of waypoint packets. It holds what the two ends of a connection must agree on.
package wire
