// Package delivery tracks one message as it passes through a router: who still needs the bytes, what the outcome is, and whether
// the message holds its publisher's credit. Other packages decide where the message goes. This package also counts the requests
// that await a reply (calls.go).
//
// No method blocks, other than on a mutex. A *endpoint.Batch may always be nil.
//
// # Terms
//
//   - delivery: one message's passage through one router ([Delivery]). Unlike an AMQP delivery, it spans several links.
//   - origin: the sender of a delivery, such as a publisher's link or a link from another router ([Origin]).
//   - copy: the message as it is buffered for, or sent to, one [Receiver], which is a client or another router. All copies
//     share the same bytes.
//   - distributor: the goroutine that makes the copies, normally the goroutine that read the message.
//   - reference: a hold on the message's bytes ([Delivery.Retain]). The bytes are freed with the last reference.
//   - part: unfinished work that can still affect the outcome ([Delivery.AddPart]), such as the distributor, the store, or a
//     copy whose receiver's answer counts.
//   - pin: a hold on the Delivery struct, which keeps the struct from being reused for another message ([Delivery.Pin]).
//   - result: what the origin learns about the message ([Result]). Interim results report progress, and one final result follows.
//   - accepted on enqueue: the message is accepted as soon as a copy is queued for a subscriber, whatever the subscriber
//     answers ([Envelope.OnEnqueue]). That is the default for topics.
//   - end to end: the opposite of accepted on enqueue. The publisher's outcome comes from the receivers' outcomes.
//   - anycast message: a message to a balanced or closest address. A [Balancer] chooses the single receiver.
//   - paced: pacing slows a publisher to the speed of its fastest subscriber (pacing.go). A paced message is accepted on enqueue,
//     but holds one unit of its publisher's credit until the message is taken, or has no waiter left at any router.
//   - taken: a message is taken once any subscriber has been sent a copy ([Delivery.MarkTaken]). A subscriber that is far behind
//     with settling must also settle the copy. Subscribers whose pattern begins with a wildcard do not count. A stored message
//     counts as taken.
//   - waiter: a copy that waits for an active subscriber ([Delivery.AddWaiter]).
//   - active: a subscriber is active for about a second after taking or settling a message.
//   - abandoned: the sender has settled the message before getting an outcome. If the sender gave up on the message, for
//     example after a timeout, the message is also "canceled" (abandon.go).
//   - bundle: a single delivery for up to 64 small, presettled messages of one link (bundle.go).
//   - stream: a message that is forwarded while its bytes still arrive (stream.go). Any other message is "whole".
//   - flush marker: a copy without an address, whose result shows that all earlier copies on a path have arrived or are lost
//     ([NewMarker]).
//   - call: a request and its reply ([CallCounter]).
//
// # Life of a delivery
//
//  1. [New] creates the delivery with one part and one reference, which belong to the distributor.
//  2. The distributor passes the message to the store if necessary ([Delivery.AwaitStore]), and makes the copies.
//  3. [Delivery.Distributed] or [Delivery.Refuse] ends the distributor's part and reference.
//  4. The origin gets the outcome once no remaining part can change it. The credit of a paced message may return later.
package delivery
