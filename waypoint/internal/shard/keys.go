package shard

import "encoding/binary"

// keyKind is the first byte of a key. Up to two big-endian 64-bit numbers follow, so the keys of a kind sort numerically. Package
// storage adds the Raft group's prefix.
//
// The table gives each kind's letter and numbers, the name of the record, and what the record holds. Among the numbers, sub is a
// subscription's ID, seq is a message's sequence number, page identifies a batch of small items, and parts is the ID under which
// the chunks of one large value are stored. The package documentation defines the other terms.
//
//	h                 header        the shard's counters
//	t feed            feed          the address and selector of one log of messages
//	x feed page       holes         messages deleted from the middle of a feed
//	y feed page       copies        ranges of redelivered copies
//	m feed seq        message       points to the message's payload
//	w feed seq        tail          names the parts that hold the rest of a large message
//	c sub             cursor        a subscription's name, limits and attached consumers
//	p sub             progress      the cursor's floor (where its backlog starts) and totals
//	r sub page        ranges        messages above the floor that are acknowledged or dropped
//	g sub             gap           drops that the subscriber has not acknowledged
//	k sub seq         drop extent   consecutive dropped messages in the drop log
//	K sub             drop sums     totals of the extents that were removed to shrink the drop log
//	d sub seq         deliveries    the delivery and failure counts of a message
//	n sub seq         annotations   added to a message by the subscriber
//	s sub             status        the SubscriptionStatus, unless it is zero
//	e sub             loss          when a limit first dropped a message, and whether the cursor is suspended
//	l stream          stream        the state of one router's numbered publishes
//	f stream number   refusal       why a publish was refused, until the router acknowledges that
//	u stream upload   upload        the parts of a large message that have arrived ahead of its publish
//	b parts offset    part          points to bytes of an upload, a tail or a prepared transaction
//	o page            dedup page    the producer and window of a batch of message IDs
//	i page seq        dedup entry   a message ID
//	P parts           prepared      this shard's share of a transaction that another shard has yet to decide
//	D stream number   decision      a committed transaction that involves other shards
//	S source          source        a subscription of another cluster that forwards to this shard
//	C source seq      checksums     of the latest messages from the source
//
// The letters are part of the storage format and must never be reused.
type keyKind byte

const (
	keyHeader      keyKind = 'h'
	keyFeed        keyKind = 't'
	keyHole        keyKind = 'x'
	keyMessage     keyKind = 'm'
	keyCursor      keyKind = 'c'
	keyProgress    keyKind = 'p'
	keyGap         keyKind = 'g'
	keyRange       keyKind = 'r'
	keyDeliveries  keyKind = 'd'
	keyAnnotations keyKind = 'n'
	keyStatus      keyKind = 's'
	keyStream      keyKind = 'l'
	keyRefusal     keyKind = 'f'
	keyUpload      keyKind = 'u'
	keyTail        keyKind = 'w'
	keyPart        keyKind = 'b'
	keyDedupPage   keyKind = 'o'
	keyDedupEntry  keyKind = 'i'
	keyLoss        keyKind = 'e'
	keyCopies      keyKind = 'y'
	keyDropExtent  keyKind = 'k'
	keyDropSums    keyKind = 'K'
	keyPrepared    keyKind = 'P'
	keyDecision    keyKind = 'D'
	keySource      keyKind = 'S'
	keyChecksums   keyKind = 'C'
)

// numbers returns how many numbers a key of this kind has, or -1 for an unknown kind.
func (k keyKind) numbers() int {
	switch k {
	case keyHeader:
		return 0
	case keyFeed, keyCursor, keyProgress, keyGap, keyStream, keyDedupPage, keyStatus, keyLoss, keyPrepared, keySource, keyDropSums:
		return 1
	case keyHole, keyMessage, keyRange, keyDeliveries, keyAnnotations, keyRefusal, keyUpload, keyTail, keyPart, keyDedupEntry, keyDecision,
		keyChecksums, keyDropExtent, keyCopies:
		return 2
	}
	return -1
}

// appendKey appends a key. With fewer numbers than the kind has, the result is a key prefix.
func appendKey(b []byte, kind keyKind, numbers ...uint64) []byte {
	b = append(b, byte(kind))
	for _, n := range numbers {
		b = binary.BigEndian.AppendUint64(b, n)
	}
	return b
}

// appendKeyAfter appends the exclusive upper bound of the keys that start with kind and numbers.
func appendKeyAfter(b []byte, kind keyKind, numbers ...uint64) []byte {
	start := len(b)
	b = appendKey(b, kind, numbers...)
	for i := len(b) - 1; i > start; i-- {
		b[i]++
		if b[i] != 0 {
			return b
		}
	}
	// Every byte of the numbers was 0xff, so the increment carries into the kind. The bound is the first key of the next kind.
	b = b[:start+1]
	b[start]++
	return b
}

// parseKey splits a key into its kind and numbers. Absent numbers are zero. ok is false for an invalid key.
func parseKey(key []byte) (kind keyKind, first, second uint64, ok bool) {
	if len(key) == 0 {
		return 0, 0, 0, false
	}
	kind = keyKind(key[0])
	key = key[1:]
	switch n := kind.numbers(); {
	case n < 0 || len(key) != 8*n:
		return 0, 0, 0, false
	case n == 2:
		second = binary.BigEndian.Uint64(key[8:])
		fallthrough
	case n == 1:
		first = binary.BigEndian.Uint64(key)
	}
	return kind, first, second, true
}
