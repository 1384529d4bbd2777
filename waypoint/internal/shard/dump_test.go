package shard

import (
	"bufio"
	"crypto/sha256"
	"fmt"
	"io"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

var keyKinds = []keyKind{keyHeader, keyTopic, keyHole, keyMessage, keyCursor, keyProgress, keyGap, keyRange, keyDeliveries,
	keyAnnotations, keyStream, keyRefusal, keyUpload, keyTail, keyPart, keyDedupPage, keyDedupEntry, keyStatus, keyLoss}

// Dump writes the stored state as text, with payloads as hashes. Two replicas that run the same build
// have the same state if and only if their dumps are equal.
func (m *Machine) Dump(w io.Writer) error {
	out := bufio.NewWriter(w)
	for _, kind := range keyKinds {
		err := scan(m.config.State, kind, func(first, second uint64, value []byte) error {
			text, err := formatRecord(kind, value)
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

func formatRecord(kind keyKind, value []byte) (string, error) {
	if r := newProtoRecord(kind); r != nil {
		err := unmarshalRecord(value, r)
		return fmt.Sprint(r), err
	}
	var r interface{ decode([]byte) error }
	switch kind {
	case keyMessage:
		var m messageRecord
		err := m.decode(value)
		return fmt.Sprintf("time=%d expiry=%v after=%v tail=%v %d bytes sha256=%x",
			m.time, m.expiry, m.after, m.tail, len(m.payload), sha256.Sum256(m.payload)), err
	case keyPart:
		var p partRecord
		err := p.decode(value)
		return fmt.Sprintf("%d bytes sha256=%x", len(p.payload), sha256.Sum256(p.payload)), err
	case keyGap:
		r = &gap{}
	case keyProgress:
		r = &progress{}
	case keyDedupEntry:
		r = &dedupEntryRecord{}
	default:
		r = &spanRecord{}
	}
	err := r.decode(value)
	return fmt.Sprintf("%+v", r), err
}

// newProtoRecord returns an empty record for a kind of key, or nil if the record is encoded by hand.
func newProtoRecord(kind keyKind) pb.Versioned {
	switch kind {
	case keyHeader:
		return &pb.ShardHeaderRecord{}
	case keyTopic:
		return &pb.ShardTopicRecord{}
	case keyCursor:
		return &pb.ShardCursorRecord{}
	case keyDeliveries:
		return &pb.ShardDeliveriesRecord{}
	case keyAnnotations:
		return &pb.ShardAnnotationsRecord{}
	case keyStatus:
		return &pb.ShardStatus{}
	case keyLoss:
		return &pb.ShardLossRecord{}
	case keyStream:
		return &pb.ShardStreamRecord{}
	case keyRefusal:
		return &pb.ShardRefusalRecord{}
	case keyUpload, keyTail:
		return &pb.ShardPartsRecord{}
	case keyDedupPage:
		return &pb.ShardDedupPageRecord{}
	}
	return nil
}
