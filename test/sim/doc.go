// Package sim runs Raft clusters in one process and in simulated time, with an in-memory network, file systems that can
// lose power, and clocks that can be skewed. A simple state machine records what it applies. Every replica is verified
// against the proposals' outcomes with test/harness/ledger, and all replicas must have the same log and state.
//
// With Options.Waypoint each node runs a full waypoint, without AMQP, and the tests verify messages and subscriptions.
package sim
