// Package txn implements the transactional resource of AMQP 1.0, part 4. It serves coordinator links, and holds the work of a
// local transaction until the client discharges (commits or rolls back) the transaction. A transaction's work is the messages
// that the client posts, and the outcomes that the client gives to deliveries.
//
// Section numbers refer to the specification. DESIGN.md explains the design decisions.
//
// # Terms
//
//   - reader goroutine: the goroutine that reads a connection's frames and calls the connection's endpoint.Handler.
//   - coordinator link: the link on which a client declares (opens) and discharges transactions ([Coordinator]).
//   - post: to publish a message within a transaction (4.4.1). No subscriber gets the message before the commit.
//   - retire: to give a delivery an outcome within a transaction (4.4.2). The router holds that outcome, a retirement, until the
//     transaction ends.
//   - fallback: an outcome that the client sends for a retired delivery later, outside the transaction. A rollback applies it.
//   - source: the type that holds the retirements of one link on which the client receives.
//   - pending work: work that the client has begun to send, and that has not arrived. A commit fails while work is pending.
//   - admit: to ask the store whether a message must be stored, is direct, must wait or is rejected (store.Admission).
//   - direct message: a message that is not stored, and goes only to non-durable subscribers.
//
// # Life of a transaction
//
//  1. The client declares the transaction, which is then open.
//  2. The client posts messages and retires deliveries. The first work starts the timeout.
//  3. After an error or the timeout, the transaction has failed. It stays open, so that the discharge can report the reason.
//  4. The client discharges the transaction. A commit admits the messages, commits the stored messages and the outcomes in the
//     store, and only then sends the direct messages. A rollback discards the messages, and undoes the retirements.
package txn
