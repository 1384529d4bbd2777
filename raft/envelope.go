package raft

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// Every command has a header, called the envelope, with which the replicas detect that an earlier command is missing from the
// log. The envelope is stored in the log entry's Extensions field, because prepending it would copy the command:
//
//	version u8 = 1, term u64, n u64, time i64 (elapsed ms), kind u8, big endian
//
// The envelope says that the command is the n-th command proposed in that term. A command is applied only if the log entry has
// the same term as the envelope, and the command either directly follows command n-1 or is the first of a newer term. Otherwise
// the command is void, and every replica skips it.
//
// The rule is needed because the leader builds each command on the assumption that the previous command is applied. For example,
// Raft may refuse command 7 during a leadership transfer, and then accept command 8. Command 8 is void, because the last applied
// command is 6. The rule also keeps a command that was built in one term from being applied in a later term.

const (
	envelopeVersion = 1
	envelopeLen     = 1 + 3*8 + 1
)

type envelope struct {
	term, n uint64
	time    int64
	kind    entryKind
}

// entryKind distinguishes the commands of the state machine from those that this package applies itself.
type entryKind uint8

const (
	entryCommand entryKind = 0
	entryClock   entryKind = 1 // the jumps of the wall clock (clustertime.Timeline)
	entryRoster  entryKind = 2 // the member list (rosterEntry)
	entryCompare entryKind = 3 // a step in comparing the replicas' states (comparison)
)

var errEnvelope = errors.New("invalid command envelope")

func (e envelope) append(b []byte) []byte {
	b = append(b, envelopeVersion)
	b = binary.BigEndian.AppendUint64(b, e.term)
	b = binary.BigEndian.AppendUint64(b, e.n)
	b = binary.BigEndian.AppendUint64(b, uint64(e.time))
	return append(b, byte(e.kind))
}

// parseEnvelope returns an error for an unknown format. The caller must not treat such a command as void, because a replica with
// a newer release would apply the command, and the replicas would diverge.
func parseEnvelope(b []byte) (envelope, error) {
	if len(b) == 0 {
		return envelope{}, fmt.Errorf("%w: missing", errEnvelope)
	}
	if b[0] != envelopeVersion {
		return envelope{}, fmt.Errorf("%w: version %d, but this binary supports %d", errEnvelope, b[0], envelopeVersion)
	}
	if len(b) != envelopeLen {
		return envelope{}, fmt.Errorf("%w: %d bytes", errEnvelope, len(b))
	}
	if entryKind(b[25]) > entryCompare {
		return envelope{}, fmt.Errorf("%w: unknown entry kind %d", errEnvelope, b[25])
	}
	return envelope{
		term: binary.BigEndian.Uint64(b[1:]),
		n:    binary.BigEndian.Uint64(b[9:]),
		time: int64(binary.BigEndian.Uint64(b[17:])),
		kind: entryKind(b[25]),
	}, nil
}

// position identifies the last applied command, and holds that command's elapsed time (the group's replicated clock, in ms). The
// position is replicated state, written under positionKey in the same batch as the command's own writes.
type position struct {
	term, n uint64
	clock   int64
}

// positionKey is the state key of the position. State keys that begin with a zero byte are reserved for this package.
var positionKey = []byte{0}

// accepts reports whether e is the next command in sequence.
func (p position) accepts(entryTerm uint64, e envelope) bool {
	if e.term != entryTerm {
		// The command was built in one term and appended in another. Another leader may have changed the state in between.
		return false
	}
	if e.term == p.term {
		return e.n == p.n+1
	}
	return e.term > p.term && e.n == 1
}

// next returns the position after an accepted command. The clock never goes back, whatever the envelope says.
func (p position) next(e envelope) position {
	return position{term: e.term, n: e.n, clock: max(p.clock, e.time)}
}

func (p position) append(b []byte) []byte {
	return envelope{term: p.term, n: p.n, time: p.clock}.append(b) // a position is encoded like an envelope
}

func parsePosition(b []byte) (position, error) {
	e, err := parseEnvelope(b)
	if err != nil {
		return position{}, fmt.Errorf("position record: %w", err)
	}
	return position{e.term, e.n, e.time}, nil
}
