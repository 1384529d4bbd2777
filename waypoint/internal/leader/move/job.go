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

// Job moves some messages of one subscription. A Job runs off the loop, because a move reads from disk and waits for other
// shards.
type Job struct {
	Machine *shard.Machine
	Shard   uint32
	Cursor  shard.Cursor
	Seeks   uint64 // the cursor's number of seeks when the moves began
	Now     int64  // Unix milliseconds
	Moves   []Item
	Denied  int // set by Run: how many of Moves were discarded because of ErrDenied
}

// Item is one message of a Job.
type Item struct {
	Seq       uint64
	Cause     model.Cause
	To        string // only for a requeue; "" means the subscription that the dead letter came from
	Discarded bool   // the message has no Destination, and is dropped without being published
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
		// If a message is missing but not settled, a rebind has moved the subscription to another feed. The retry finds the
		// message there.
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

// build reads a message and adds or removes its dead-letter annotation.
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
			m.Discarded = true // The move is denied, or the policy has changed or differs among the addresses of a pattern.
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
			// The message returns only to the subscription that dropped it, because the address's other subscriptions already got
			// the original.
			out.Address = origin.Address
			out.TargetSub = origin.ID
		case errors.Is(err, deadletter.ErrNotDeadLetter):
			// The operator has named the destination, so a message without an origin can move unchanged.
			head, body, err = nil, stored.Payload, nil
		}
		if err == nil && (strings.HasPrefix(out.Address, "$") || model.IsPattern(out.Address)) { // any publisher can forge the annotation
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

// wrap adds the dead-letter annotation and the subscriber's own annotations to a payload.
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
	// A rejection is the last outcome, so its error replaces that of an earlier failure.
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
		// The payload has a duplicate of a key that the subscriber changes. Omit the subscriber's annotations.
		return deadletter.Wrap(nil, payload, nil, origin)
	case len(head)+len(body) > maxAnnotatedBytes:
		// A subscriber's annotations survive a requeue, and so can accumulate over several rounds. Omit the new annotations.
		return deadletter.Wrap(nil, payload, nil, origin)
	}
	return head, body, err
}

// maxAnnotatedBytes is the maximum size of a dead letter's head that includes the subscriber's annotations. The rest of
// rpc.MaxMovedBytes is reserved for the origin: an address, two names, and an error from an outcome of at most
// rpc.MaxOutcomeBytes.
const maxAnnotatedBytes = rpc.MaxMovedBytes - 32<<10

// moveDedupWindow is how long the destination shard remembers a moved message. The window must last until the source shard has
// committed the drop, which can take long if the source has no quorum, or has many other messages to move first.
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
