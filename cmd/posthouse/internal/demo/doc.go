// Package demo implements `posthouse demo`. It starts three nodes, publishes to a subscriber that is disconnected,
// kills a leader, and checks that every accepted message is delivered exactly once and in order. With --keep, it leaves
// the cluster running with background traffic.
//
// The demo uses Posthouse as any client would: it runs the nodes as child processes, and talks to them with go-amqp and
// admin.Client.
package demo
