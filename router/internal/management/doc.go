// Package management serves the address /management, to which RabbitMQ's AMQP 1.0 clients attach when they connect.
//
// The protocol is HTTP over AMQP (OASIS working draft 06). A client attaches a sender and a receiver with the same name. A
// request has the method in its subject and the path in its to field. The reply has the status in its subject.
//
//	request                       permission on the queue's address
//	PUT    /queues/NAME           create-queue; send or receive suffices for an existing queue, or one that the policy declares
//	GET    /queues/NAME           receive
//	DELETE /queues/NAME/messages  receive, because the user could also consume the messages
//	DELETE /queues/NAME           receive and create-queue
//	POST   /bindings              receive and create-queue; also receive and create on the binding's addresses
//	DELETE /bindings/PARAMETERS   the same
//	PUT    /exchanges/NAME        create-queue on exchanges/NAME/#, unless the exchange exists
//	DELETE /exchanges/NAME        create-queue on exchanges/NAME/#
//
// An exclusive queue needs receive and create-queue. Some purges and deletions also require the role operator; see store.QueueAdmin.
//
// Any other request gets an error that names Posthouse's equivalent. Attaching needs neither a permission nor a store, so
// that clients can connect at any router. Each request is checked against the user's current permissions.
//
// A [Conn] owns the links and the claims on exclusive queues of one connection,
// and the router's [Service] executes their requests with a store.QueueAdmin.
//
// # Bounds
//
// A pair of links has credit for one request, which is renewed once the reply is sent. So requests take effect in order,
// and a client that takes no replies holds only one. Its user pays for that memory. Users take turns at the Service.
package management
