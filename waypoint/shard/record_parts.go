package shard

import "encoding/binary"

// PartsRecord says which parts hold the bytes of an upload, or what follows a large message's payload, and how many bytes these are. Parts
// without one belong to nothing.
type PartsRecord struct {
	ID    uint64 // what the parts lie under: given once by the shard, never used twice
	Bytes uint64
}

// Append appends the record.
func (p *PartsRecord) Append(b []byte) []byte { return p.append(appendRecord(b)) }

func (p *PartsRecord) append(b []byte) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(b, p.ID), p.Bytes)
}

// Decode reads the record.
func (p *PartsRecord) Decode(b []byte) error {
	f := openRecord(b)
	*p = f.parts()
	return closeRecord(&f, "parts")
}

func (f *Fields) parts() PartsRecord { return PartsRecord{ID: f.Uint(), Bytes: f.Uint()} }

// AppendPart and DecodePart are the record of one part. What is decoded is a part of b.
func AppendPart(b, payload []byte) []byte { return append(appendRecord(b), payload...) }

func DecodePart(b []byte) ([]byte, error) {
	f := openRecord(b)
	payload := f.Rest()
	return payload, closeRecord(&f, "part")
}
