// Package message loads stored messages into the leader's memory. No other package reads payloads from the state machine.
//
//   - The Read functions, ScanBacklog, Select and Chunk do disk I/O, and are safe to call off the loop, for example on a Reader.
//     A message may be deleted at any time, and is then omitted or reported as storage.ErrNotFound.
//   - Cache holds the newest messages of all feeds. Each feed's part, Recent, has no holes. Both types must be used only on the
//     loop.
//   - Finder searches a feed for a position, in the cache and on disk.
//   - ParseHead extracts the fields that are copied from a payload into the message's record.
//
// # Terms
//
// The Terms of package leader define loop, batch, seq, feed and totals. Package shard defines drop extent and elapsed time.
//
//   - payload, tail: the payload is the encoded AMQP message. For a large message, the payload has only the first bytes, and the
//     tail is the remainder, which stays on disk.
//   - record: a stored message's metadata in one feed, which can be read without the payload.
//   - position: a message's seq together with the feed's running totals. This is narrower than the glossary's position.
//   - Head: the fields that are copied from the payload into the record. A feed's head is unrelated: it is the newest position.
//   - chunk: the result of one read of about ChunkBytes at most: either several messages (Chunk), or a piece of a tail.
//   - annotations: the message annotations that a consumer has set with an outcome. They are stored for each subscription,
//     separately from the payload.
//   - redelivered copy: a new message that an operator's redelivery has made from a dropped message, the original.
//   - page: what one response to an operator's request covers (Search). The next request continues where the page has ended.
package message
