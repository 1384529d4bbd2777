package shard

import (
	"bufio"
	"crypto/sha256"
	"fmt"
	"io"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

var keyKinds = []keyKind{keyHeader, keyFeed, keyHole, keyCopies, keyMessage, keyCursor, keyProgress, keyGap, keyRange, keyDeliveries,
	keyAnnotations, keyStream, keyRefusal, keyUpload, keyTail, keyPart, keyDedupPage, keyDedupEntry, keyStatus, keyLoss,
	keyPrepared, keyDecision, keyDropExtent, keyDropSums}

// Dump writes the stored state as text, with payloads as hashes. Two replicas that run the same build
// have the same state if and only if their dumps are equal.
func (m *Machine) Dump(w io.Writer) error {
	out := bufio.NewWriter(w)
	for _, kind := range keyKinds {
		err := scan(m.config.State, kind, func(first, second uint64, value []byte) error {
			text, err := m.formatRecord(kind, second, value)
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

func (m *Machine) formatRecord(kind keyKind, second uint64, value []byte) (string, error) {
	if r := newProtoRecord(kind); r != nil {
		err := unmarshalRecord(value, r)
		return fmt.Sprint(r), err
	}
	var r interface{ decode([]byte) error }
	switch kind {
	case keyMessage, keyPart:
		return m.formatReference(kind, value)
	case keyGap:
		r = &gap{}
	case keyDropExtent:
		r = &DropExtent{From: second}
	case keyDropSums:
		r = &dropSums{}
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

// formatReference formats a message or part record, and reads its payload.
func (m *Machine) formatReference(kind keyKind, value []byte) (string, error) {
	p, value, err := storage.CutPointer(value)
	if err != nil {
		return "", err
	}
	payloads, err := m.config.State.ReadPayloads([]storage.Pointer{p})
	if err != nil {
		return "", err
	}
	text := fmt.Sprintf("%+v sha256=%x", p, sha256.Sum256(payloads[0]))
	if kind == keyPart {
		return text, nil
	}
	var r messageRecord
	err = r.decode(value)
	return fmt.Sprintf("%+v %s", r, text), err
}

// newProtoRecord returns an empty record for a kind of key, or nil if the record is encoded by hand.
func newProtoRecord(kind keyKind) pb.Versioned {
	switch kind {
	case keyHeader:
		return &pb.ShardHeaderRecord{}
	case keyFeed:
		return &pb.ShardFeedRecord{}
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
	case keyPrepared:
		return &pb.ShardPreparedRecord{}
	case keyDecision:
		return &pb.ShardDecisionRecord{}
	case keyDedupPage:
		return &pb.ShardDedupPageRecord{}
	}
	return nil
}

// String prints a piece's counts by cause, where %v would print the address of the array.
func (p gapPiece) String() string {
	return fmt.Sprintf("{Entry:%d Version:%d Topic:%d From:%d Through:%d After:%d Messages:%d Bytes:%d Causes:%v}",
		p.Entry, p.Version, p.Feed, p.From, p.Through, p.After, p.Messages, p.Bytes, p.causes())
}

// String prints a gap with gapPiece.String, which %v does not call for unexported fields.
func (g *gap) String() string {
	return fmt.Sprintf("&{version:%d totals:%v pieces:%v}", g.version, g.totals, g.pieces)
}
