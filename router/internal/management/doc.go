// Package management serves the address /management, to which RabbitMQ's AMQP 1.0 clients attach when connecting.
//
// The protocol is HTTP over AMQP (OASIS working draft 06). A client attaches a sender and a receiver with the same name. A
// request has the method in the subject field and the path in the to field. The reply has the status in the subject field.
//
//	request                       permission on the queue's address
//	PUT    /queues/NAME           create-queue; send or receive suffices if the queue exists or the policy declares it
//	GET    /queues/NAME           receive
//	DELETE /queues/NAME/messages  receive, because the user could also consume the messages
//	DELETE /queues/NAME           receive and create-queue
//	POST   /bindings              receive and create-queue; also receive and create on the binding's addresses
//	DELETE /bindings/PARAMETERS   receive and create-queue
//	PUT    /exchanges/NAME        create-queue on exchanges/NAME/#, unless the exchange exists
//	DELETE /exchanges/NAME        create-queue on exchanges/NAME/#
//
// An exclusive queue needs receive and create-queue. Some purges and deletions also require the operator role; see
// store.QueueAdmin.
//
// Any other request gets an error that names Posthouse's equivalent. Attaching needs neither a permission nor a store, so that
// clients can connect at any router. Each request is checked against the user's current permissions.
//
// A [Conn] owns one connection's links and claims on exclusive queues. The router's [Service] executes the requests of all
// connections, using a store.QueueAdmin.
//
// # Terms
//
//   - pair: a request link and a reply link with the same name ([Pair]).
//   - declare: RabbitMQ's word for creating a queue or an exchange, or checking the one that exists, with a PUT.
//   - exclusive queue: a queue that only the declaring connection may consume from. The glossary's exclusive subscription is a
//     different thing.
//   - claim: a connection's ownership of an exclusive queue ([Claim]). The queue is deleted when the claim ends, at the latest
//     when the connection ends.
//   - slot: the right to execute one request. A router has maxRunning slots, of which one user may hold a quarter.
//
// # Bounds
//
// A pair of links has credit for one request, and the credit is renewed when the reply is sent. Requests therefore take effect in
// order, and a client that does not read replies holds at most one reply per pair. That memory is charged to the client's user.
// The Service serves waiting users round-robin.
package management
