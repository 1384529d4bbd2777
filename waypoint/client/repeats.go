package client

import (
	"errors"
	"hash/maphash"
	"sync"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
)

// annotationRepeat is the delivery annotation that distinguishes messages with the same message-id. A node makes its value part
// of the deduplication key.
const annotationRepeat = "x-opt-posthouse-repeat"

const (
	seenBits = 8 << 20 // 1 MiB, which mistakes 5% of new IDs for repeated ones after a million IDs
	// maxInDoubt bounds repeats.inDoubt. The retry of a publish that does not fit can be stored twice.
	maxInDoubt = 100_000
)

// repeats keeps the cluster from discarding a message because the application has used its ID before. A client with
// [Options.Name] has asked for that deduplication, and has no repeats. Any other client gives each message with a repeated ID a
// new number in annotationRepeat, so that only a resend has the same key as an earlier message.
//
// Numbering every message would be simpler. But a node of release 0.1.0 ignores the annotation, so a message that is resent
// between an old and a new node would have two different keys, and would be stored twice.
type repeats struct {
	mu sync.Mutex
	// seen is a Bloom filter of the IDs that the application has used. It never misses a repeated ID. A false positive only
	// gives a message a number that it does not need.
	seen []byte
	seed maphash.Seed
	last uint64 // the last number assigned
	// inDoubt holds the numbers of the publishes that have ended with ErrOutcomeUnknown. The next publish of such an ID is the
	// application's retry, and gets the same number.
	inDoubt map[publishedID]uint64
}

type publishedID struct{ address, id string }

// repeat is the state of one message in repeats. The zero value is that of a message whose ID the application has not chosen.
type repeat struct {
	publishedID
	number  uint64 // 0 for the first use of the ID
	isRetry bool
}

// assign gives m its number, if the application has chosen its ID. address is empty for an anonymous link.
func (r *repeats) assign(m *outgoing, address string) (x repeat) {
	if r == nil || m.chosenID == "" {
		return x
	}
	if address == "" {
		address = *m.Properties.To
	}
	x.publishedID = publishedID{address, m.chosenID}
	r.mu.Lock()
	if x.number, x.isRetry = r.inDoubt[x.publishedID]; x.isRetry {
		delete(r.inDoubt, x.publishedID)
	} else if r.markSeenLocked(x.id) {
		r.last++
		x.number = r.last
	}
	r.mu.Unlock()
	if x.number != 0 {
		m.annotateRepeat(x.number)
	}
	return x
}

// markSeenLocked adds id to the filter, and reports whether it may have been added before. The filter ignores the address,
// because one address has several spellings.
func (r *repeats) markSeenLocked(id string) (wasSeen bool) {
	if r.seen == nil {
		r.seen = make([]byte, seenBits/8)
		r.seed = maphash.MakeSeed()
		r.inDoubt = map[publishedID]uint64{}
	}
	hash := maphash.String(r.seed, id)
	wasSeen = true
	for _, bit := range [...]uint64{hash % seenBits, (hash >> 32) % seenBits} {
		mask := byte(1) << (bit % 8)
		wasSeen = wasSeen && r.seen[bit/8]&mask != 0
		r.seen[bit/8] |= mask
	}
	return wasSeen
}

// finish records the result of a message. A retry that fails for any reason leaves the first attempt in doubt.
func (r *repeats) finish(x repeat, err error) {
	isInDoubt := err != nil && (x.isRetry || errors.Is(err, ErrOutcomeUnknown))
	if x.id == "" || !isInDoubt {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, replaces := r.inDoubt[x.publishedID]; replaces || len(r.inDoubt) < maxInDoubt {
		r.inDoubt[x.publishedID] = x.number
	}
}

// annotateRepeat replaces the delivery annotations, which are only for the node, and reach no consumer.
func (o *outgoing) annotateRepeat(number uint64) {
	if o.verbatim == nil {
		o.DeliveryAnnotations = goamqp.Annotations{annotationRepeat: number}
		return
	}
	var s amqp.Sections
	_, _ = s.ScanHead(o.verbatim) // verbatimID has read the head
	edit := amqp.Edit{DeliveryAnnotations: []amqp.Change{amqp.Set(annotationRepeat, number)}}
	// An error means that the message is malformed, so the node rejects it.
	if head, err := edit.AppendHead(nil, &s); err == nil {
		o.setVerbatim(append(head, s.Tail()...))
	}
}
