package leader

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/deadletter"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// lot is some messages of one subscription that are moved together. It reads, and waits for other shards, beside the leader.
type lot struct {
	m       *shard.Machine
	shard   uint32
	cur     shard.Cursor
	now     int64
	parcels []parcel
}

// parcel is one of them.
type parcel struct {
	seq     uint64
	verdict verdict
	to      string
	gone    bool  // there is nothing to be moved
	err     error // why it is not where it was to go
}

func (l *lot) carry(ctx context.Context, mover Mover) {
	var list []Letter
	var of []*parcel
	bytes := 0
	send := func() {
		for i, err := range mover.Move(ctx, list) {
			of[i].err = err
		}
		list, of, bytes = list[:0], of[:0], 0
	}
	for i := range l.parcels {
		p := &l.parcels[i]
		if p.gone {
			continue
		}
		letter, err := l.letter(p)
		if errors.Is(err, storage.ErrNotFound) {
			continue // it was given up meanwhile
		}
		if p.err = err; err != nil {
			continue
		}
		list, of = append(list, letter), append(of, p)
		if bytes += len(letter.Payload); bytes >= lotBytes {
			send()
		}
	}
	if len(list) > 0 {
		send()
	}
}

func (l *lot) letter(p *parcel) (out Letter, err error) {
	m, err := l.m.Message(l.cur.Topic, p.seq)
	if err == nil {
		err = rejoin(l.m, l.cur.Topic, &m)
	}
	if err != nil {
		return out, err
	}
	out = Letter{Address: p.to, Key: model.DedupKey{Producer: digest("moved by shard", uint64(l.shard)), ID: digest("message", l.cur.Sub, p.seq), Window: movedWindow}}
	if m.TailSize > 0 {
		out.Rest = &remainder{m: l.m, topic: l.cur.Topic, seq: p.seq}
	}
	var head, tail []byte
	if p.verdict == requeued {
		var from deadletter.Letter
		from, head, tail, err = deadletter.Unwrap(nil, m.Payload)
		switch {
		case p.to == "":
			out.Address, out.Only = from.Address, from.ID
		case errors.Is(err, deadletter.ErrPlain):
			head, tail, err = nil, m.Payload, nil
		}
		if err == nil && strings.HasPrefix(out.Address, "$") { // anybody may have written the annotation
			err = fmt.Errorf("%q belongs to the nodes", out.Address)
		}
		if err != nil {
			return out, err
		}
	} else if head, tail, err = l.wrap(p, &m); err != nil {
		head, tail = nil, m.Payload // better without a word than not at all
	}
	out.Payload = append(head, tail...)
	return out, nil
}

func (l *lot) wrap(p *parcel, m *shard.Message) (head, tail []byte, err error) {
	notes, _, err := l.m.Annotations(l.cur.Sub, p.seq)
	if err != nil {
		return nil, nil, err
	}
	from := deadletter.Letter{
		Reason: p.verdict.cause().String(), Address: l.cur.Address, Shard: l.shard, Sequence: p.seq,
		Subscription: l.cur.Name, Owner: l.cur.Owner, ID: l.cur.Sub, Deliveries: l.m.Failures(l.cur.Sub, p.seq), Time: time.UnixMilli(l.now).UTC(),
	}
	all := annotationsOf(notes)
	from.Error, _ = all[rejection].(string)
	delete(all, rejection)
	if head, tail, err = deadletter.Wrap(nil, m.Payload, changes(all), from); err != nil && notes != nil {
		return deadletter.Wrap(nil, m.Payload, nil, from) // its publisher has given an annotation twice that the subscriber changes
	}
	return head, tail, err
}

// changes is what a subscriber has put into a message's annotations.
func changes(all map[amqp.Symbol]any) (list []amqp.Change) {
	for _, key := range slices.Sorted(maps.Keys(all)) {
		list = append(list, amqp.Set(key, all[key]))
	}
	return list
}

// movedWindow is for how long it is known that a message was moved: until its shard, which may have no majority for some time, has noted it. A new leader may move
// those of many other subscriptions before it comes to it.
var movedWindow = model.DedupWindow{Millis: uint64((30 * 24 * time.Hour).Milliseconds()), Messages: model.DefaultDedupWindow.Messages}

func digest(what string, numbers ...uint64) (d model.Digest) {
	b := []byte(what)
	for _, n := range numbers {
		b = binary.BigEndian.AppendUint64(b, n)
	}
	sum := sha256.Sum256(b)
	copy(d[:], sum[:])
	return d
}

// remainder reads what follows the beginning of a large message.
type remainder struct {
	m          *shard.Machine
	topic, seq uint64
	at         uint64
	piece      []byte // read, and not handed out
	last       bool   // there is nothing behind it
}

// Read fills b, as long as there is enough: with less it would say that the rest is still to come.
func (r *remainder) Read(b []byte) (n int, err error) {
	for n < len(b) {
		if len(r.piece) == 0 {
			if r.last {
				return n, io.EOF
			}
			if r.piece, r.last, err = r.m.ReadTail(r.topic, r.seq, r.at); err != nil {
				return n, err
			}
			r.at += uint64(len(r.piece))
		}
		read := copy(b[n:], r.piece)
		r.piece = r.piece[read:]
		n += read
	}
	return n, nil
}

// OnReadable has nothing to call for: all of it is there.
func (r *remainder) OnReadable(func()) {}

// Close has nothing to let go of.
func (r *remainder) Close() { r.piece, r.last = nil, true }
