// Package watchdog times the calls that block a replica, and judges whether they have stalled or hang. It starts no
// goroutine and takes no lock, so timing a call is cheap. Package raft polls the operations, and acts on the result.
package watchdog
