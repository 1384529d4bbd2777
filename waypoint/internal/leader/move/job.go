package move

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/deadletter"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// maxMoveBytes bounds the payloads that a Job holds in memory. The last message may exceed the bound.
const maxMoveBytes = 1 << 20

// Job moves some messages of one subscription: it publishes them to a dead-letter queue, or requeues them from such a queue at an
// operator's request. The leader drops the originals afterward. A Job runs outside the leader's loop goroutine, because a move
// reads from disk and waits for other shards.
type Job struct {
	Machine *shard.Machine
	Shard   uint32
	Cursor  shard.Cursor
	// Seeks is the number of seeks that the subscription had done when the moves began. It is part of the key with which the
	// destination discards repeated moves, so a message that a seek replays gets a new key, and can be moved again.
	Seeks  uint64
	Now    int64 // Unix milliseconds
	Moves  []Item
	Denied int // set by Run: how many of Moves were discarded because of ErrDenied
}

// Item is one message of a Job.
type Item struct {
	Seq       uint64
	Cause     model.Cause
	To        string // The destination of a requeue; "" means the subscription that the dead letter came from.
	Discarded bool   // No dead-letter queue takes the message, so it is dropped without being published.
	Err       error  // set by Run: the result of the move
}

// Run publishes the messages and sets their results.
func (j *Job) Run(ctx context.Context, mover Mover) {
	var messages []Message
	var moves []*Item // parallel to messages
	size := 0
	flush := func() {
		for i, err := range mover.Move(ctx, messages) {
			moves[i].Err = err
		}
		messages = messages[:0]
		moves = moves[:0]
		size = 0
	}
	for i := range j.Moves {
		m := &j.Moves[i]
		msg, err := j.build(m, mover)
		// build returns ErrNotFound if the message is missing from the feed (the log that the subscription reads), which has two
		// causes. If the subscription has acknowledged or dropped the message (IsSettled), no move is needed. Otherwise an edit
		// of the subscription has switched it to another feed. The move then fails, and its retry reads the new feed.
		wasDropped := errors.Is(err, storage.ErrNotFound) && j.Machine.IsSettled(j.Cursor.Sub, m.Seq)
		if m.Discarded || wasDropped {
			continue
		}
		m.Err = err
		if err != nil {
			continue
		}
		messages = append(messages, msg)
		moves = append(moves, m)
		size += len(msg.Payload)
		if size >= maxMoveBytes {
			flush()
		}
	}
	if len(messages) > 0 {
		flush()
	}
}

// build reads a stored message, and returns the message to publish. A dead letter gets an annotation that records its origin (the
// address and subscription that it came from), and a requeue removes that annotation. If a dead letter has no permitted
// destination, build sets m.Discarded, and returns an empty Message.
func (j *Job) build(m *Item, mover Mover) (Message, error) {
	stored, err := message.Read(j.Machine, j.Cursor.Feed, m.Seq)
	if err != nil {
		return Message{}, err
	}
	address := j.Cursor.AddressOf(stored.Address)
	to := m.To
	if m.Cause != model.CauseRequeued {
		// Every attempt checks the destination again, so that revoking a permission also stops pending moves, including the moves
		// that a new leader repeats.
		to, err = Destination(mover, &j.Cursor, address, m.Cause)
		if errors.Is(err, ErrDenied) {
			j.Denied++
		} else if err != nil {
			return Message{}, err
		}
		if to == "" {
			// Either the move is denied, or the policy has no dead-letter address for this message. The latter happens if the
			// policy has changed since the move began, or if only some addresses of the subscription's pattern have a dead-letter
			// address.
			m.Discarded = true
			return Message{}, nil
		}
	}
	user := rpc.MovedFor + j.Cursor.Payer
	// The deduplication key depends only on replicated state, so a new leader that repeats the move uses the same key.
	out := Message{Address: to, User: user, Key: model.DedupKey{
		Producer: digest(user, uint64(j.Shard)), ID: digest("message", j.Cursor.Sub, j.Seeks, m.Seq), Window: moveDedupWindow,
	}}
	if m.Cause != model.CauseRequeued {
		out.DeadLetterOf = j.Cursor.Sub
	}
	if stored.TailSize > 0 {
		out.Tail = message.OpenTail(j.Machine, j.Cursor.Feed, m.Seq)
	}
	var head, body []byte
	if m.Cause == model.CauseRequeued {
		var origin deadletter.Origin
		origin, head, body, err = deadletter.Unwrap(nil, stored.Payload, time.UnixMilli(j.Now))
		switch {
		case m.To == "":
			// The operator has named no destination, so the message returns to its origin. Only the subscription that dropped the
			// message gets it, because the address's other subscriptions already got the original.
			out.Address = origin.Address
			out.TargetSub = origin.ID
		case errors.Is(err, deadletter.ErrNotDeadLetter):
			// The operator has named the destination, so a message without an origin can move unchanged.
			head, body, err = nil, stored.Payload, nil
		}
		// Validate the address, because any publisher can forge the annotation that names the origin.
		if err == nil && (strings.HasPrefix(out.Address, "$") || model.IsPattern(out.Address)) {
			err = fmt.Errorf("address %q is reserved or has a wildcard", out.Address)
		}
		if err != nil {
			return out, err
		}
	} else if head, body, err = j.wrap(m, address, stored.Payload); err != nil {
		head, body = nil, stored.Payload // better to move the dead letter without the annotation than not at all
	}
	out.Payload = append(head, body...)
	return out, nil
}

// wrap adds the dead-letter annotation to a payload, and also the annotations that the subscriber has set with its outcomes. The
// new payload is head (the rewritten sections) followed by body (the unchanged remainder).
func (j *Job) wrap(m *Item, address string, payload []byte) (head, body []byte, err error) {
	encoded, _, err := j.Machine.Annotations(j.Cursor.Sub, m.Seq)
	if err != nil {
		return nil, nil, err
	}
	origin := deadletter.Origin{
		Reason: m.Cause.String(), Address: address, Shard: j.Shard, Sequence: m.Seq,
		Subscription: j.Cursor.Name, Owner: j.Cursor.Owner, ID: j.Cursor.Sub,
		Deliveries: j.Machine.Failures(j.Cursor.Sub, m.Seq), Time: time.UnixMilli(j.Now).UTC(),
	}
	values := message.DecodeAnnotations(encoded)
	// Report the subscriber's latest error. If both keys are present, the error of the outcome "rejected" wins, because a
	// rejection always comes after any failed deliveries.
	for _, key := range []amqp.Symbol{amqp.AnnotationDeliveryError, message.RejectionKey} {
		if text, ok := values[key].(string); ok {
			origin.Error = text
			delete(values, key)
		}
	}
	var changes []amqp.Change
	for _, key := range slices.Sorted(maps.Keys(values)) {
		changes = append(changes, amqp.Set(key, values[key]))
	}
	head, body, err = deadletter.Wrap(nil, payload, changes, origin)
	switch {
	case err != nil && encoded != nil:
		// The subscriber's annotations cannot be applied, because one of their keys occurs twice in the payload. Omit them.
		return deadletter.Wrap(nil, payload, nil, origin)
	case len(head)+len(body) > maxAnnotatedBytes:
		// The dead letter would be too large, so omit the annotations that the subscriber has set this time. This can happen if a
		// message is dead-lettered and requeued repeatedly, because each round leaves the subscriber's annotations in the
		// payload.
		return deadletter.Wrap(nil, payload, nil, origin)
	}
	return head, body, err
}

// maxAnnotatedBytes is the size above which wrap omits the subscriber's annotations from a dead letter. It leaves 32 KiB of
// rpc.MaxMovedBytes for the annotation that records the origin, which holds an address, two names, and an error from an outcome
// of at most rpc.MaxOutcomeBytes.
const maxAnnotatedBytes = rpc.MaxMovedBytes - 32<<10

// moveDedupWindow is how long the destination shard remembers a moved message, in order to discard a repeat of the move. A move
// can be repeated until the source shard has committed the drop of the original. That can take long if the source has no quorum,
// or has many other messages to move first.
var moveDedupWindow = model.DedupWindow{Millis: uint64((30 * 24 * time.Hour).Milliseconds()), Messages: model.DefaultDedupWindow.Messages}

func digest(label string, numbers ...uint64) (d model.Digest) {
	b := []byte(label)
	for _, n := range numbers {
		b = binary.BigEndian.AppendUint64(b, n)
	}
	sum := sha256.Sum256(b)
	copy(d[:], sum[:])
	return d
}
