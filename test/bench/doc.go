// Command bench measures Posthouse and the machine's own limits in one run, and prints a table with ratios. On a shared
// machine, absolute numbers mean little.
//
//	go run ./test/bench                all cases; takes a few minutes
//	go run ./test/bench -quick         a short run that only checks that every case works
//	go run ./test/bench -run durable   only cases whose name contains "durable"
//	go run ./test/bench -run -idle/    fails if 10,000 idle subscriptions add 10% to the bytes written
//	go run ./test/bench -run wildcard/ fails if 10,000 patterns make a publish cost over 1.5 times what it does with one
//	go run ./test/bench -format go     output for benchstat
//	go run ./test/bench failover       pauses when a leader is killed; fails if the median exceeds 3 s
//	go run ./test/bench crowd          cost of 10,000 connections; fails above 1 GiB
//	go run ./test/bench isolation      latency beside misbehaving clients; fails if p99 doubles
//	go run ./test/bench waiting        a queue's rate with 90,000 messages waiting; fails below half the in-order rate
//
// Fsyncs and bytes come from the nodes' metrics, summed over all three. The load generator uses router/endpoint, which
// needs less CPU than other clients. Message bodies are JSON from test/harness/payload. Nodes and clients all run on this
// machine. test/compare has the comparison with other brokers.
package main
