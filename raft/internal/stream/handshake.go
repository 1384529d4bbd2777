package stream

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/storage/protocol"
)

// Every connection starts with a handshake, so that one listener can serve all groups and no byte reaches the wrong group or
// replica:
//
//	preamble: magic "PHRF", versions, kind u8, group u32, length u16, and within that length the cluster,
//	          formation, from, to and incarnation, each as length u16 and bytes
//	response: status u8, versions, length u16, text (if OK, the responder's incarnation)
//	versions: the sender's protocol.Range, as min u8 and max u8
//
// Every protocol version must keep this layout, so that any two nodes can explain a refusal. Fields may be appended to the
// preamble.
//
// Numbers are big endian.
//
// The "to" field names the exact replica, because hashicorp/raft does not check which replica an RPC reaches. Without the field,
// a node that restarts at the same address with an empty data directory would acknowledge entries and vote in the name of the
// replica that was lost.
//
// An incarnation identifies one run of a process on a data directory. Peers use it to detect a node that was restarted on an
// older copy of its directory; see raft/rollback.go.

const (
	preambleMagic   = "PHRF"
	maxPreambleSize = 2048
)

// Kind says which protocol follows the handshake.
type Kind uint8

// The kinds of stream. Their values are part of the wire format.
const (
	KindRaft     Kind = 1 // hashicorp/raft's RPCs for one group
	KindControl  Kind = 2 // status exchange between nodes
	KindTransfer Kind = 3 // snapshot transfer
	KindCut      Kind = 8 // Pauses a leader and reads its state, to copy all groups as of one moment.
)

// Preamble is the dialer's first message. It identifies both ends, and the purpose of the connection.
type Preamble struct {
	Versions    protocol.Range // of the dialer; set by Handshake
	Kind        Kind
	Group       uint32
	Cluster     string
	Formation   string // the ID of the cluster's current life; a recovery or a restore changes it
	From, To    string // Server IDs. On a control stream, From is "name/directory ID", and To is a node name.
	Incarnation membership.Incarnation
}

var errPreamble = errors.New("invalid Raft handshake")

func (p Preamble) append(b []byte) []byte {
	b = append(b, preambleMagic...)
	b = append(b, p.Versions.Min, p.Versions.Max, byte(p.Kind))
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
func readPreamble(r io.Reader) (Preamble, error) {
	var head [13]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return Preamble{}, fmt.Errorf("read preamble: %w", err)
	}
	if string(head[:4]) != preambleMagic {
		return Preamble{}, errPreamble
	}
	p := Preamble{Versions: protocol.Range{Min: head[4], Max: head[5]}, Kind: Kind(head[6]), Group: binary.BigEndian.Uint32(head[7:])}
	n := int(binary.BigEndian.Uint16(head[11:]))
	if n > maxPreambleSize {
		return Preamble{}, fmt.Errorf("%w: %d bytes", errPreamble, n)
	}
	rest := make([]byte, n)
	if _, err := io.ReadFull(r, rest); err != nil {
		return Preamble{}, fmt.Errorf("read preamble: %w", err)
	}
	var incarnationText string
	for _, s := range []*string{&p.Cluster, &p.Formation, &p.From, &p.To, &incarnationText} {
		if len(rest) < 2 || len(rest)-2 < int(binary.BigEndian.Uint16(rest)) {
			return Preamble{}, fmt.Errorf("%w: truncated", errPreamble)
		}
		end := 2 + int(binary.BigEndian.Uint16(rest))
		*s, rest = string(rest[2:end]), rest[end:]
	}
	var err error
	p.Incarnation, err = ParseIncarnation(incarnationText)
	return p, err
}

// Status is the accepting side's decision on a preamble.
type Status uint8

// The decisions. Their values are part of the wire format.
const (
	StatusOK           Status = 0
	StatusWrongCluster Status = 1 // a different cluster or formation
	StatusNoGroup      Status = 2 // the group is not open
	StatusWrongReplica Status = 3 // a different replica is at this address
	StatusDisconnected Status = 4 // the replica is stalled or being reopened
	StatusRefused      Status = 5 // any other reason; see the text
)

// Response answers a Preamble. Text is the responder's incarnation, or the reason for a refusal, and is truncated to 512 bytes.
type Response struct {
	Status Status
	Text   string
}

// Refuse returns a Response that refuses a connection. status must not be StatusOK.
func Refuse(status Status, reason string) Response { return Response{Status: status, Text: reason} }

// Refusal is the dialer's error for a response other than OK.
type Refusal struct{ Response }

func (r *Refusal) Error() string { return "refused by peer: " + r.Text }

func (a Response) append(b []byte) []byte {
	text := a.Text
	if len(text) > 512 {
		text = text[:512]
	}
	b = append(b, byte(a.Status), protocol.Supported().Min, protocol.Supported().Max)
	b = binary.BigEndian.AppendUint16(b, uint16(len(text)))
	return append(b, text...)
}

// readResponse reads exactly one response and returns its text. For a status other than StatusOK, the error is a *Refusal.
func readResponse(r io.Reader) (string, error) {
	var head [5]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return "", fmt.Errorf("read handshake response: %w", err)
	}
	n := int(binary.BigEndian.Uint16(head[3:]))
	if n > maxPreambleSize {
		return "", fmt.Errorf("%w: response of %d bytes", errPreamble, n)
	}
	text := make([]byte, n)
	if _, err := io.ReadFull(r, text); err != nil {
		return "", fmt.Errorf("read handshake response: %w", err)
	}
	if head[0] != byte(StatusOK) {
		return "", &Refusal{Response{Status(head[0]), string(text)}}
	}
	if _, err := protocol.Supported().Negotiate(protocol.Range{Min: head[1], Max: head[2]}); err != nil {
		return "", err
	}
	return string(text), nil
}

// ParseIncarnation is the inverse of membership.Incarnation.String.
func ParseIncarnation(s string) (membership.Incarnation, error) {
	number, nonce, ok := strings.Cut(s, "/")
	e, err := strconv.ParseUint(number, 10, 64)
	if !ok || err != nil {
		return membership.Incarnation{}, fmt.Errorf("%w: incarnation %q", errPreamble, s)
	}
	return membership.Incarnation{Number: e, Nonce: nonce}, nil
}

// Handshake performs the dialer's side of the handshake, and returns the text of the response. If the peer refuses the
// connection, the error is a *Refusal. The caller sets any deadline.
func Handshake(c io.ReadWriter, p Preamble) (text string, err error) {
	p.Versions = protocol.Supported()
	if _, err := c.Write(p.append(nil)); err != nil {
		return "", err
	}
	return readResponse(c)
}
