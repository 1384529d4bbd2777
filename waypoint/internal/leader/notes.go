package leader

import (
	"maps"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// notes is what a subscriber has put into a message's annotations (3.4.5): a modified outcome, encoded, that says nothing else. They are read
// for a delivery as its payload is, and are good while their version is the state's.
type notes struct {
	version uint32
	bytes   []byte
}

// rejection is the note of a message that its subscriber has rejected: why. It goes into the dead letter, and not into its annotations.
const rejection amqp.Symbol = "x-opt-posthouse-rejection"

// noted is the version of the notes that were read with a message, 0 if it had none.
func (m *message) noted() uint32 {
	if m.notes == nil {
		return 0
	}
	return m.notes.version
}

// size is what the message takes of a session's window.
func (m *message) size() int {
	if m.notes == nil {
		return len(m.payload)
	}
	return len(m.payload) + len(m.notes.bytes)
}

// note keeps what an outcome puts into the message's annotations for the next turn; false if that is nothing.
func (r *reign) note(c *cursor, o *rpc.OutcomeItem) bool {
	if o.State != rpc.Modified && o.State != rpc.Rejected || len(o.Encoded) == 0 || len(o.Encoded) > rpc.MaxOutcomeBytes {
		return false
	}
	b := encodeNotes(annotationsOf(o.Encoded))
	if b == nil {
		return false
	}
	if r.noting+int64(len(b)) > r.l.cfg.ReadBytes {
		// They may be any subscriber's, and nothing holds outcomes back: the message goes out again without them.
		if !r.noteless {
			r.noteless = true
			r.l.log.Warn("too many outcomes with annotations wait; some annotations are left out", "subscription", c.name)
		}
		return false
	}
	if c.notes == nil {
		c.notes = map[uint64][]byte{}
	}
	c.notes[o.Seq] = b
	r.noting += int64(len(b))
	return true
}

// dropNotes forgets what waits of a cursor's.
func (r *reign) dropNotes(c *cursor) {
	for _, b := range c.notes {
		r.noting -= int64(len(b))
	}
	c.notes = nil
	r.noteless = r.noteless && r.noting > 0
}

// takeNotes adds to the command what an outcome has put into a message's annotations, merged with what outcomes before it have.
func (r *reign) takeNotes(t *turn, c *cursor, seq uint64) {
	b := c.notes[seq]
	if b == nil {
		return
	}
	delete(c.notes, seq)
	r.noting -= int64(len(b))
	if r.m.AnnotationVersion(c.sub, seq) > 0 {
		// Read here, since the command needs it; the delivery that this is the outcome of has carried it.
		before, _, err := r.m.Annotations(c.sub, seq)
		if err != nil {
			r.l.log.Error("reading a message's annotations failed", "subscription", c.name, "seq", seq, "error", err)
		}
		b = mergeNotes(before, b)
	}
	t.cmd.Annotate = append(t.cmd.Annotate, &shard.Annotate{Sub: c.sub, Seq: seq, Annotations: b})
	t.bytes += len(b) + 24
}

// mergeNotes puts the annotations of a later outcome over those before it. If that is more than one outcome may say, the later
// one's are kept alone.
func mergeNotes(before, later []byte) []byte {
	all := annotationsOf(before)
	if all == nil {
		return later
	}
	maps.Copy(all, annotationsOf(later))
	if b := encodeNotes(all); len(b) <= rpc.MaxOutcomeBytes {
		return b
	}
	return later
}

func encodeNotes(annotations map[amqp.Symbol]any) []byte {
	if len(annotations) == 0 {
		return nil
	}
	return amqp.AppendState(nil, amqp.Modified{MessageAnnotations: annotations})
}

// annotationsOf are those of an encoded outcome; nil if it has none, or is none.
func annotationsOf(outcome []byte) map[amqp.Symbol]any {
	state, _, err := amqp.DecodeState(outcome)
	if err != nil {
		return nil
	}
	switch s := state.(type) {
	case amqp.Modified:
		return s.MessageAnnotations
	case amqp.Rejected:
		if s.Error != nil {
			return map[amqp.Symbol]any{rejection: s.Error.Error()}
		}
	}
	return nil
}

// notesReader reads the notes of a subscription's messages, which it is asked for in their order. Where there are none it costs nothing.
type notesReader struct {
	m    *shard.Machine
	sub  uint64
	seqs []uint64 // that have some
}

func readNotes(m *shard.Machine, sub, from uint64) notesReader {
	return notesReader{m, sub, m.AnnotatedFrom(sub, from)}
}

func (n *notesReader) of(seq uint64) (*notes, error) {
	for len(n.seqs) > 0 && n.seqs[0] < seq {
		n.seqs = n.seqs[1:]
	}
	if len(n.seqs) == 0 || n.seqs[0] != seq {
		return nil, nil
	}
	b, version, err := n.m.Annotations(n.sub, seq)
	if version == 0 || err != nil {
		return nil, err
	}
	return &notes{version, b}, nil
}
