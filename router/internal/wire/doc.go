// Package wire defines the protocol that routers speak on top of AMQP: link names, properties, annotations, delivery tags, the
// edge control messages and the framing of waypoint packets. Whatever the two ends of a connection must agree on belongs here.
package wire
