// Package anycast serves addresses whose distribution is closest or balanced. Each message goes to one consumer, at any router,
// that can take the message immediately, and the publisher gets that consumer's outcome. Nothing is stored and nothing is
// dropped.
//
// Each such address has a balancer, which implements [table.Balancer]. A message waits at the router where it was published, and
// that router requests credit from the routers that have consumers (remote.go). A [Group] creates the balancers of a router.
//
// # Terms
//
// Package forward/delivery defines delivery, copy and reference.
//
//   - receiver: a local consumer, or the link to another router that has consumers (delivery.Receiver).
//   - destination: a router with consumers, which may be this router, as a candidate for one message.
//   - backlog: the messages of local publishers that wait for a consumer. Unlike the glossary's backlog, it is only in memory.
//   - score: a receiver's rank, where lower is better (scoreLocked). For a closest address the score is the path cost, and for a
//     balanced address mainly the number of unsettled messages per consumer.
//   - ready set: the local consumers that may be able to take a message (readySet). Only these consumers are compared.
//   - tentative: a copy that was sent to another router is tentative while that router may still send the copy back. The copy
//     is "placed" once a consumer there has it.
//   - probe: a tentative copy that is sent without credit, which saves the round trip of a request.
//   - request: a router's report that messages wait for another router's consumers ([CreditRequest]).
//   - grant: the answer to a request, which says how many messages the consumers can take. This is not the glossary's grant.
//   - reservation: the part of the granted credit that is withheld from other senders until it is used or expires.
//   - drain: a consumer's AMQP request to use up or return its credit (2.6.7), and not the draining of a member.
//   - leaving: a router is leaving while it is drained or stopping. Its consumers get messages only if all routers with
//     consumers are leaving.
package anycast
