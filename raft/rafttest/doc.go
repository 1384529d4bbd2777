// Package rafttest supports tests of in-process clusters. It has an in-memory network whose links can be blocked in one
// direction or delayed, and wall clocks that can be skewed.
//
// # Terms
//
//   - host: a named machine on the [Network]. An address is a host's name, or host:port.
//   - link: one direction between two hosts, not an AMQP link. A blocked link holds its bytes until it is unblocked.
//   - route: the connections that one host makes to one address.
//   - pipe: one direction of a single connection.
package rafttest
