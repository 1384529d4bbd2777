package raft

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/posthouse/posthouse/raft/internal/identity"
)

// Every connection starts with a handshake, so that one listener can serve all groups and no byte reaches the wrong
// group or replica:
//
//	preamble: magic "PHRF", version u8, kind u8, group u32, length u16, and within that length the cluster,
//	          formation, from, to and incarnation, each as length u16 and bytes
//	response: status u8, length u16, text (if OK, the responder's incarnation)
//
// Numbers are big endian. The "to" field names the exact replica, because hashicorp/raft does not check which one an
// RPC reaches: an emptied directory at the old address would otherwise acknowledge and vote as its predecessor. The
// incarnations detect rollbacks; see rollback.go.

const (
	preambleMagic   = "PHRF"
	preambleVersion = 1
	maxPreambleSize = 2048
)

type streamKind uint8

const (
	kindRaft     streamKind = 1 // hashicorp/raft's RPCs for one group
	kindControl  streamKind = 2 // status exchange between nodes
	kindTransfer streamKind = 3 // snapshot transfer
	kindCut      streamKind = 8 // holds a leader for a consistent cut
)

type preamble struct {
	Kind        streamKind
	Group       uint32
	Cluster     string
	Formation   string // see membership.Formation
	From, To    string // server IDs; on control streams "name/directory ID" and the node name
	Incarnation identity.Incarnation
}

var errPreamble = errors.New("invalid Raft handshake")

func (p preamble) append(b []byte) []byte {
	b = append(b, preambleMagic...)
	b = append(b, preambleVersion, byte(p.Kind))
	b = binary.BigEndian.AppendUint32(b, p.Group)
	at := len(b)
	b = append(b, 0, 0)
	for _, s := range []string{p.Cluster, p.Formation, p.From, p.To, p.Incarnation.String()} {
		b = binary.BigEndian.AppendUint16(b, uint16(len(s)))
		b = append(b, s...)
	}
	binary.BigEndian.PutUint16(b[at:], uint16(len(b)-at-2))
	return b
}

// readPreamble reads exactly one preamble from r.
func readPreamble(r io.Reader) (preamble, error) {
	var head [12]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return preamble{}, fmt.Errorf("read preamble: %w", err)
	}
	if string(head[:4]) != preambleMagic {
		return preamble{}, errPreamble
	}
	if head[4] != preambleVersion {
		return preamble{}, fmt.Errorf("%w: version %d, but this node supports %d", errPreamble, head[4], preambleVersion)
	}
	p := preamble{Kind: streamKind(head[5]), Group: binary.BigEndian.Uint32(head[6:])}
	n := int(binary.BigEndian.Uint16(head[10:]))
	if n > maxPreambleSize {
		return preamble{}, fmt.Errorf("%w: %d bytes", errPreamble, n)
	}
	rest := make([]byte, n)
	if _, err := io.ReadFull(r, rest); err != nil {
		return preamble{}, fmt.Errorf("read preamble: %w", err)
	}
	var incarnationText string
	for _, s := range []*string{&p.Cluster, &p.Formation, &p.From, &p.To, &incarnationText} {
		if len(rest) < 2 || len(rest)-2 < int(binary.BigEndian.Uint16(rest)) {
			return preamble{}, fmt.Errorf("%w: truncated", errPreamble)
		}
		end := 2 + int(binary.BigEndian.Uint16(rest))
		*s, rest = string(rest[2:end]), rest[end:]
	}
	var err error
	p.Incarnation, err = parseIncarnation(incarnationText)
	return p, err
}

// handshakeStatus is the accepting side's decision on a preamble.
type handshakeStatus uint8

const (
	statusOK           handshakeStatus = 0
	statusWrongCluster handshakeStatus = 1 // a different cluster or formation
	statusNoGroup      handshakeStatus = 2 // the group is not open
	statusWrongReplica handshakeStatus = 3 // a different replica is at this address
	statusDisconnected handshakeStatus = 4 // the replica is stalled or being reopened
	statusRefused      handshakeStatus = 5 // any other reason; see the text
)

type handshakeResponse struct {
	Status handshakeStatus
	Text   string
}

// refusal is the dialer's error for a response other than OK.
type refusal struct{ handshakeResponse }

func (r *refusal) Error() string { return "refused by peer: " + r.Text }

func (a handshakeResponse) append(b []byte) []byte {
	text := a.Text
	if len(text) > 512 {
		text = text[:512]
	}
	b = append(b, byte(a.Status))
	b = binary.BigEndian.AppendUint16(b, uint16(len(text)))
	return append(b, text...)
}

// readHandshakeResponse reads exactly one response and returns its text. A status other than OK is a *refusal.
func readHandshakeResponse(r io.Reader) (string, error) {
	var head [3]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return "", fmt.Errorf("read handshake response: %w", err)
	}
	n := int(binary.BigEndian.Uint16(head[1:]))
	if n > maxPreambleSize {
		return "", fmt.Errorf("%w: response of %d bytes", errPreamble, n)
	}
	text := make([]byte, n)
	if _, err := io.ReadFull(r, text); err != nil {
		return "", fmt.Errorf("read handshake response: %w", err)
	}
	if head[0] != byte(statusOK) {
		return "", &refusal{handshakeResponse{handshakeStatus(head[0]), string(text)}}
	}
	return string(text), nil
}

func parseIncarnation(s string) (identity.Incarnation, error) {
	number, nonce, ok := strings.Cut(s, "/")
	e, err := strconv.ParseUint(number, 10, 64)
	if !ok || err != nil {
		return identity.Incarnation{}, fmt.Errorf("%w: incarnation %q", errPreamble, s)
	}
	return identity.Incarnation{Number: e, Nonce: nonce}, nil
}
