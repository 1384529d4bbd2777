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
	for _, kind := range []KeyKind{keyHeader, keyStream, keyRefusal, keyCursor, keyProgress,
		keyGap, keyRange, keyDeliveries, keyAnnotations, keyTopic, keyHole, keyMessage,
		keyUpload, keyTail, KeyPart, keyDedupPage, keyDedupEntry, keyStatus, keyLoss} {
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
	case keyHeader:
		record = &HeaderRecord{}
	case keyStream:
		record = &LaneRecord{}
	case keyCursor:
		record = &CursorRecord{}
	case keyProgress:
		record = &PlaceRecord{}
	case keyGap:
		record = &GapRecord{}
	case keyRange, keyHole:
		record = &SpanRecord{}
	case keyTopic:
		record = &TopicRecord{}
	case keyStatus:
		record = &StandingRecord{}
	case keyLoss:
		record = &LossRecord{}
	case keyUpload, keyTail:
		record = &PartsRecord{}
	case keyDedupPage:
		record = &PageRecord{}
	case keyDedupEntry:
		record = &SeenRecord{}
	case KeyPart:
		payload, err := DecodePart(value)
		return fmt.Sprintf("%d bytes sha256=%x", len(payload), sha256.Sum256(payload)), err
	case keyRefusal:
		var r Refusal
		err := r.DecodeRecord(value)
		return fmt.Sprintf("%+v", r), err
	case keyDeliveries:
		var r DeliveriesRecord
		err := r.Decode(value)
		return fmt.Sprintf("%+v", r), err
	case keyAnnotations:
		var r NotesRecord
		err := r.Decode(value)
		return fmt.Sprintf("version=%d %d bytes sha256=%x", r.Version, len(r.Annotations), sha256.Sum256(r.Annotations)), err
	case keyMessage:
		var r MessageRecord
		err := r.Decode(value)
		return fmt.Sprintf("time=%d ttl=%d until=%d at=%v parts=%v %d bytes sha256=%x",
			r.Time, r.TTL, r.Until, r.At, r.Parts, len(r.Payload), sha256.Sum256(r.Payload)), err
	}
	err := record.Decode(value)
	return fmt.Sprintf("%+v", record), err
}
