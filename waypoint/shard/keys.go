package shard

import "encoding/binary"

// The keys of a shard's state: a kind, then numbers of eight bytes each, most significant first, so that keys of
// a kind lie in the order of their numbers. The group's prefix is not theirs.
//
//	h                    header            counters of the shard
//	t topic              topic
//	x topic from         hole              messages deleted inside a topic
//	m topic seq          message
//	c sub                cursor            what a subscription is
//	p sub                place             how far it is
//	g sub                gap               what it gave up and was not heard of
//	r sub from           range             settled above its floor
//	d sub seq            deliveries        unsuccessful and failed deliveries of a message
//	n sub seq            notes             annotations that its subscriber has given it
//	s sub                standing          paused, say; none: as usual
//	l lane               lane
//	f lane n             refusal
//	u lane upload        parts             of an upload under way
//	w topic seq          parts             of what follows a large message
//	b parts offset       part              its bytes
//	o page               page              some of what one producer has published to a topic
//	i page seq           seen              a message of it
//	e sub                loss              what its limits do to a subscription
//
// Letters are part of the format and are never used again for something else.
type keyKind byte

const (
	keyHeader      keyKind = 'h'
	keyTopic       keyKind = 't'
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
)

// numbers is how many numbers follow the kind; -1 if there is no such kind.
func (k keyKind) numbers() int {
	switch k {
	case keyHeader:
		return 0
	case keyTopic, keyCursor, keyProgress, keyGap, keyStream, keyDedupPage, keyStatus, keyLoss:
		return 1
	case keyHole, keyMessage, keyRange, keyDeliveries, keyAnnotations, keyRefusal, keyUpload, keyTail, keyPart, keyDedupEntry:
		return 2
	}
	return -1
}

// appendKey appends the key of that kind with these numbers, or, with fewer than the kind has, the prefix of all that
// begin with them.
func appendKey(b []byte, kind keyKind, numbers ...uint64) []byte {
	b = append(b, byte(kind))
	for _, n := range numbers {
		b = binary.BigEndian.AppendUint64(b, n)
	}
	return b
}

// appendKeyAfter appends the first key that is beyond all that begin with kind and numbers.
func appendKeyAfter(b []byte, kind keyKind, numbers ...uint64) []byte {
	start := len(b)
	b = appendKey(b, kind, numbers...)
	for i := len(b) - 1; i > start; i-- {
		b[i]++
		if b[i] != 0 {
			return b
		}
	}
	// All numbers are at their highest: what follows is the next kind.
	b = b[:start+1]
	b[start]++
	return b
}

// parseKey takes a key apart; the second number is zero for kinds that have only one. False if it is no key of ours.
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
