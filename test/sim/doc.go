// Package sim runs whole Raft clusters in one process and in simulated time: three nodes on a network in memory, file
// systems in memory that lose power, and clocks that can be set wrong. A simple state machine logs what it applies; test/check, the
// checker of all tests, judges every replica by what the publishers of commands were told, and all replicas' logs and states must be
// equal.
//
// With Options.Waypoint each node runs all that is durable but AMQP: meta, shards, their leaders and an agent, over a second network
// in memory; then messages and subscriptions are what is judged.
package sim
