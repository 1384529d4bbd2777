package shard

import (
	"encoding/binary"
	"fmt"
)

// MessageRecord is a message of a topic. What is stored says where its payload lies, here or (later) elsewhere;
// readers never see which.
type MessageRecord struct {
	Time    int64       // the group's elapsed time when it was stored, in milliseconds
	At      Totals      // of the topic, up to and including it
	TTL     uint32      // milliseconds after Time at which it expires; 0: none
	Until   int64       // absolute expiry time, Unix milliseconds; 0: none
	Parts   PartsRecord // of a large message: what follows Payload
	Payload []byte      // a part of what was decoded
}

// Flags of a message's record. They stand where other records have their features: one that is not known means
// that the record can't be understood.
const (
	messageElsewhere = 1 << 0 // reserved: the payload lies in a log's entry, and here is where
	messageParts     = 1 << 1 // Parts follows
	messageExpires   = 1 << 2 // TTL and Until follow
	messageKnown     = messageExpires | messageParts
)

// Append appends the record.
func (m *MessageRecord) Append(b []byte) []byte {
	flags := byte(0)
	if m.TTL != 0 || m.Until != 0 {
		flags |= messageExpires
	}
	if m.Parts != (PartsRecord{}) {
		flags |= messageParts
	}
	b = append(b, recordVersion, flags)
	b = binary.AppendUvarint(b, uint64(m.Time))
	b = AppendTotals(b, m.At)
	if flags&messageExpires != 0 {
		b = binary.AppendUvarint(b, uint64(m.TTL))
		b = binary.AppendUvarint(b, uint64(m.Until))
	}
	if m.Parts != (PartsRecord{}) {
		b = m.Parts.append(b)
	}
	return append(b, m.Payload...)
}

// Decode reads the record; Payload is a part of b.
func (m *MessageRecord) Decode(b []byte) error {
	f := ReadFields(b)
	version, flags := f.Byte(), f.Byte()
	if f.err == nil && (version != recordVersion || flags&^messageKnown != 0) {
		f.Fail(fmt.Errorf("%w: version %d, flags %#x", ErrNewerRecord, version, flags))
	}
	m.Time = int64(f.Uint())
	m.At = f.Totals()
	m.TTL, m.Until = 0, 0
	if flags&messageExpires != 0 {
		if m.TTL, m.Until = f.Uint32(), int64(f.Uint()); m.Until < 0 || m.TTL == 0 && m.Until == 0 {
			f.Fail(errNumber)
		}
	}
	m.Parts = PartsRecord{}
	if flags&messageParts != 0 {
		if m.Parts = f.parts(); m.Parts.ID == 0 || m.Parts.Bytes == 0 || m.Parts.Bytes > m.At.Bytes {
			f.Fail(errNumber)
		}
	}
	m.Payload = f.Rest()
	if f.err == nil && (m.At.Messages == 0 || m.At.Bytes-m.Parts.Bytes < MessageBytes(len(m.Payload))) {
		f.Fail(errNumber)
	}
	return closeRecord(&f, "message")
}
