// Command bench measures Posthouse on this machine, beside the machine's own limits, in one run, and prints a table with
// ratios: a figure alone says little on a machine that others use.
//
//	go run ./test/bench                 everything, a few minutes
//	go run ./test/bench -quick          everything, a moment each: does it all work?
//	go run ./test/bench -run durable    only cases whose name contains the word
//	go run ./test/bench -run attach     how long a durable attach takes to be answered: a few fsyncs, not a lease; and to a backlog of 5,000,000 as to an empty one
//	go run ./test/bench -run fan-out    what a message costs with 1, 100 and 10,000 durable subscriptions on its topic: idle ones nothing, others an eviction or a delivery
//	go run ./test/bench -run -idle/     fails if 10,000 idle subscriptions raise the bytes written per message by more than 10 %
//	go run ./test/bench -format go      lines for benchstat
//	go run ./test/bench failover        how long publishing and delivery stop when a leader is killed, 30 times; fails if the median exceeds 3 s
//	go run ./test/bench crowd           10,000 connections with a link each, and 5,000 links on one: how fast they come, and what each costs; fails above a GiB
//	go run ./test/bench isolation       what a client feels of others that flood, read slowly or not at all, or never get past the handshake; fails above twice,
//	                                    or, where that is more, above what a core that is busy with something else costs by itself (the first line)
//
// fsyncs and bytes are the nodes' own counts, all three together. A publisher that waits for each answer needs an fsync a message
// on each node (3); one with a window of 1000 shares them with the messages that are on their way.
//
// The load comes from the project's own engine in the dialling role, which takes less of the machine's two cores than
// other clients do. Everything (nodes, publishers, subscribers) runs on this machine.
package main
