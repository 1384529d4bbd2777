package snapshot

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/posthouse/posthouse/storage"
)

// A snapshot is transferred on a separate stream. Each message is kind u8, length u32 and a body:
//
//	sender   -> offer    term u64, snapshot index u64, estimated size u64, storage's export header
//	receiver -> want     chunk number u64
//	sender   -> chunk    a checksummed chunk from storage
//	receiver -> staged   the snapshot is on disk, or is not needed
//	receiver -> refused  error text
//
// The receiver requests the first missing chunk, so an interrupted transfer resumes where it stopped.

type messageKind uint8

const (
	messageOffer messageKind = iota + 1
	messageWant
	messageChunk
	messageStaged
	messageRefused
)

const (
	maxControlSize = 64 << 10
	usualChunkSize = 1 << 20
	maxChunkSize   = 64 << 20 // a stored value above usualChunkSize is sent as one larger chunk
)

var (
	errTransferMessage = errors.New("invalid snapshot transfer message")
	errTransferRefused = errors.New("refused")
)

// transferStream sends and receives transfer messages, with an idle timeout.
type transferStream struct {
	conn net.Conn
	idle time.Duration
}

func (t *transferStream) send(k messageKind, body []byte) error {
	if err := t.conn.SetDeadline(time.Now().Add(t.idle)); err != nil {
		return err
	}
	b := make([]byte, 0, 5+len(body))
	b = append(b, byte(k))
	b = binary.BigEndian.AppendUint32(b, uint32(len(body)))
	if _, err := t.conn.Write(append(b, body...)); err != nil {
		return fmt.Errorf("snapshot transfer: %w", err)
	}
	return nil
}

func (t *transferStream) receive(limit uint32) (messageKind, []byte, error) {
	head, err := t.read(5)
	if err != nil {
		return 0, nil, err
	}
	size := binary.BigEndian.Uint32(head[1:])
	if size > limit {
		return 0, nil, fmt.Errorf("%w: %d bytes", errTransferMessage, size)
	}
	body, err := t.read(int(size))
	return messageKind(head[0]), body, err
}

// read reads n bytes in steps, so that memory is allocated only as bytes arrive, and the idle timeout applies to each step.
func (t *transferStream) read(n int) (b []byte, err error) {
	for at := 0; at < n; at = len(b) {
		b = append(b, make([]byte, min(n-at, 256<<10))...)
		if err := t.conn.SetDeadline(time.Now().Add(t.idle)); err != nil {
			return nil, err
		}
		if _, err := io.ReadFull(t.conn, b[at:]); err != nil {
			return nil, fmt.Errorf("snapshot transfer: %w", err)
		}
	}
	return b, nil
}

type offer struct {
	Term   uint64
	Index  uint64
	Size   int64 // upper estimate of the disk space that the snapshot takes
	Header storage.Header
}

func (o offer) append(b []byte) []byte {
	b = binary.BigEndian.AppendUint64(b, o.Term)
	b = binary.BigEndian.AppendUint64(b, o.Index)
	b = binary.BigEndian.AppendUint64(b, uint64(o.Size))
	return o.Header.Append(b)
}

func parseOffer(b []byte) (offer, error) {
	if len(b) < 24 {
		return offer{}, fmt.Errorf("%w: offer of %d bytes", errTransferMessage, len(b))
	}
	h, err := storage.ParseHeader(b[24:])
	if err != nil {
		return offer{}, err
	}
	return offer{
		Term: binary.BigEndian.Uint64(b), Index: binary.BigEndian.Uint64(b[8:]),
		Size: int64(binary.BigEndian.Uint64(b[16:])), Header: h,
	}, nil
}

func appendWant(b []byte, chunk uint64) []byte { return binary.BigEndian.AppendUint64(b, chunk) }

func parseWant(b []byte) (uint64, error) {
	if len(b) != 8 {
		return 0, fmt.Errorf("%w: chunk request has %d bytes, expected 8", errTransferMessage, len(b))
	}
	return binary.BigEndian.Uint64(b), nil
}
