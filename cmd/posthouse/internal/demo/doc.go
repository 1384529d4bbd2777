// Package demo implements `posthouse demo`. The command starts three nodes, publishes to a subscriber that is disconnected, kills
// a leader, and checks that every accepted message is delivered exactly once and in order. With --keep, the cluster is left
// running with background traffic.
//
// The demo uses Posthouse as any application would: the nodes run as child processes, and the demo connects with client.Client
// and admin.Client.
package demo
