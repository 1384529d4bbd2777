// Command bench checks the bounds on what Posthouse may cost. Each benchmark prints its measurements, and fails if it
// exceeds its bound. Most bounds are ratios within one run, because absolute numbers mean little on a shared machine.
//
//	go run ./test/bench          all benchmarks
//	go run ./test/bench idle     only one; -help lists them with their bounds
//	go run ./test/bench -quick   a short run without bounds, which only checks that every benchmark works
//
// Nodes and clients all run on this machine. The clients are those of router/endpoint/endpointtest, which need less CPU
// than a client library. Message bodies are JSON from cmd/posthouse/bench. To measure rates, use test/compare.
package main
