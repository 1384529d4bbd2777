// Package storeclient is the store client, which implements store.Store for a node's router. The client sends durable publishes
// to the shard leaders, attaches subscriber links to subscriptions, and holds the lease that tells the router which addresses are
// durable. To the client, a message is an address and opaque bytes.
//
// The main types are:
//
//   - lease, the session with meta, which maintains the addressTable (lease.go, table.go, persist.go);
//   - shard, the session with one shard's leader, which owns a publishStream and the uploads of large messages (shard.go,
//     stream.go, upload.go);
//   - subscription, the router's end of one subscriber link (subscription.go), whose state is split into parts such as
//     consumerCredit, leaderSession and linkDeliveries;
//   - transaction, one commit of a local transaction (transaction.go).
//
// # Terms
//
// General:
//
//   - session: the ordered exchange of messages with one leader (rpc.Session), not an AMQP session. A leader change ends it.
//   - step: one round of a shard's goroutine (shard.step), which sends the pending messages and then makes the pending callbacks.
//   - address table: the router's copy of the policy, the shard map and the durable addresses, which the glossary calls stored
//     addresses (addressTable). An address's interest says why the table lists the address, for example because it has a queue.
//   - partitioned: the router has no lease, and the grace period after a start or a suspension no longer applies (mode).
//   - partition loss: the messages that bypassed a subscription because a partitioned router did not know of the subscription.
//   - stopped shard: a shard that has stayed without a leader while another group has a leader (rpc.ShardWatch). Work for a
//     stopped shard fails at once instead of waiting.
//   - head, tail: the start of a large message, which travels like an ordinary message, and the remaining bytes, which are
//     uploaded before the head is published, and fetched after the head is delivered.
//   - part: a piece of an uploaded tail (uploadPart), or one shard's share of a transaction (transactionPart).
//
// Publishing:
//
//   - admission: the decision of Client.Admit whether a publish is direct, is stored, must wait or is rejected.
//   - receipt: the callback that gets a publish's result (store.Receipt).
//   - publish stream: the ordered sequence of this router's publishes to one shard (publishStream). An entry is a publish or a
//     transaction's part that waits for its result.
//   - pressure: a shard's shortage of disk space or memory, as reported by the leader (rpc.Pressure). High pressure shrinks the
//     publish stream, and finally rejects publishes.
//   - view: an address with an optional selector, which together define what a subscription stores (refusedView).
//   - deferred publisher: a publisher that the leader has told to wait, usually for using up its share of the leader's work. The
//     publisher's entries wait in a deferralBuffer.
//
// Consuming:
//
//   - link, consumer: a link is one subscriber link (the type subscription, although a subscription can have many links). The
//     consumer is the router's code that gets the link's callbacks (store.Consumer), and through that code the AMQP client.
//   - generation: the number that distinguishes the links of one subscription (linkID). Meta assigns generations, except that the
//     router numbers its own links to queues.
//   - lookup: an attach with a null source, as JMS sends to unsubscribe. A lookup finds a subscription, but gets no deliveries.
//   - volatile subscription: a subscription that is removed when its last link ends.
//   - delivery window: the bytes and deliveries that a leader may send in a session, over all links (deliveryWindow). This is not
//     the glossary's window, which limits one consumer.
//   - record: the state that is kept for a delivery until its outcome is committed (recordAccount).
//   - allowance: a user's share of the memory for deliveries (deliveryMemory). Beyond the allowance, the user borrows from the
//     router's message memory. A user who cannot borrow is withheld, which means that the user's links get no credit.
//   - superseded delivery: a delivery whose message the leader has sent again without waiting for the outcome, as after a seek.
//   - parked message: a message that the consumer has declared undeliverable-here, and that the link must not get again.
//   - probation: the state of a link after an ack-timeout, in which the consumer gets one delivery at a time (ack_timeout.go).
//
// # Life cycle of a link
//
// A link that is attached and then detached goes through these phases (phase):
//
//  1. opening: meta finds or creates the subscription.
//  2. joining: the link has joined (is registered with) the client's shard, and waits for the leader's attach response.
//  3. attached: the consumer gets deliveries. After a leader change, the link attaches again without the consumer noticing.
//  4. detaching or deleting: the link waits for the leader to commit the outcomes, or for meta to delete the subscription.
//  5. finished: the link has released its deliveries.
//
// # Invariants
//
//   - A publish is numbered when first sent, and keeps that number. After a leader change, the new leader reports the numbers
//     that are committed, and the client resends the unanswered publishes in order. A leader change therefore never duplicates,
//     reorders or loses a message.
//   - A publish stream is bounded in messages and bytes. When the stream is full, Admit makes publishers wait.
//   - The address table is replaced and persisted before the table's epoch is acknowledged, so every publish that starts after
//     the acknowledgment uses the new table.
//   - A lease runs from the moment that the renewal was sent, on a clock that includes system sleep, and is checked for every
//     publish. A process that was suspended therefore never acts on an expired lease.
//   - A queue that the policy declares is created before the first publish to the queue is routed. Without a lease, the queue is
//     assumed to exist.
//   - An outcome is retained, even after the link ends, until a leader reports that the outcome is committed.
//   - Consumers, receipts and callbacks are never called under a lock. One goroutine per shard makes the calls, so each consumer
//     sees the calls in order.
package storeclient
