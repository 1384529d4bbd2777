package shard

import (
	"encoding/binary"

	"github.com/posthouse/posthouse/waypoint/model"
)

// LossRecord says what its limits do to a cursor that has lost something to them.
type LossRecord struct {
	Since int64 // when the first message was lost, Unix milliseconds
	// Cause is why the cursor holds nothing of its topic behind a place, and CutTime since when. Zero: it holds all.
	Cause   model.Cause
	CutSeq  uint64 // the place
	Cut     Totals // of the topic, there
	CutTime int64
}

// Append appends the record.
func (l *LossRecord) Append(b []byte) []byte {
	b = binary.AppendUvarint(appendRecord(b), uint64(l.Since))
	b = append(b, byte(l.Cause))
	if l.Cause == 0 {
		return b
	}
	b = AppendTotals(binary.AppendUvarint(b, l.CutSeq), l.Cut)
	return binary.AppendUvarint(b, uint64(l.CutTime))
}

// Decode reads the record.
func (l *LossRecord) Decode(b []byte) error {
	f := openRecord(b)
	*l = LossRecord{Since: int64(f.Uint()), Cause: f.cause()}
	if l.Cause != 0 {
		l.CutSeq, l.Cut, l.CutTime = f.Uint(), f.Totals(), int64(f.Uint())
	}
	return closeRecord(&f, "loss")
}
