// Package actor provides the clients for cluster tests: publishers, durable subscribers and direct receivers. Each is a
// go-amqp client with its own connection, and records what it sends and receives in a ledger.Ledger.
//
// A Scenario owns the actors of one test. It fails the test on any event that the test has not allowed, such as a
// detached link, a refused publish or a corrupt body, and on any violation in the ledger.
package actor
