package shard

import (
	"bufio"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"

	"github.com/posthouse/posthouse/storage"
)

// Dump writes the whole state as text, read from storage as it is now, in an order that depends on nothing but the state: two
// replicas at the same index are equal if and only if their dumps are. Payloads are shown as hashes.
func (m *Machine) Dump(w io.Writer) error { return dump(m.config.State, w) }

func dump(state *storage.State, w io.Writer) (err error) {
	s, err := state.Snapshot()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.Close()) }()
	out := bufio.NewWriter(w)
	for _, kind := range []KeyKind{KeyHeader, KeyLane, KeyRefusal, KeyCursor, KeyPlace,
		KeyGap, KeyRange, KeyDeliveries, KeyNotes, KeyTopic, KeyHole, KeyMessage,
		KeyUpload, KeyLarge, KeyPart, KeyPage, KeySeen, KeyStanding, KeyLoss} {
		err := scan(s, kind, func(first, second uint64, value []byte) error {
			text, err := dumpRecord(kind, value)
			if err != nil {
				return err
			}
			_, err = fmt.Fprintf(out, "%c %d %d %s\n", kind, first, second, text)
			return err
		})
		if err != nil {
			return err
		}
	}
	return out.Flush()
}

func dumpRecord(kind KeyKind, value []byte) (string, error) {
	var record interface{ Decode([]byte) error }
	switch kind {
	case KeyHeader:
		record = &HeaderRecord{}
	case KeyLane:
		record = &LaneRecord{}
	case KeyCursor:
		record = &CursorRecord{}
	case KeyPlace:
		record = &PlaceRecord{}
	case KeyGap:
		record = &GapRecord{}
	case KeyRange, KeyHole:
		record = &SpanRecord{}
	case KeyTopic:
		record = &TopicRecord{}
	case KeyStanding:
		record = &StandingRecord{}
	case KeyLoss:
		record = &LossRecord{}
	case KeyUpload, KeyLarge:
		record = &PartsRecord{}
	case KeyPage:
		record = &PageRecord{}
	case KeySeen:
		record = &SeenRecord{}
	case KeyPart:
		payload, err := DecodePart(value)
		return fmt.Sprintf("%d bytes sha256=%x", len(payload), sha256.Sum256(payload)), err
	case KeyRefusal:
		var r Refusal
		err := r.DecodeRecord(value)
		return fmt.Sprintf("%+v", r), err
	case KeyDeliveries:
		var r DeliveriesRecord
		err := r.Decode(value)
		return fmt.Sprintf("%+v", r), err
	case KeyNotes:
		var r NotesRecord
		err := r.Decode(value)
		return fmt.Sprintf("version=%d %d bytes sha256=%x", r.Version, len(r.Notes), sha256.Sum256(r.Notes)), err
	case KeyMessage:
		var r MessageRecord
		err := r.Decode(value)
		return fmt.Sprintf("time=%d ttl=%d until=%d at=%v parts=%v %d bytes sha256=%x",
			r.Time, r.TTL, r.Until, r.At, r.Parts, len(r.Payload), sha256.Sum256(r.Payload)), err
	}
	err := record.Decode(value)
	return fmt.Sprintf("%+v", record), err
}
