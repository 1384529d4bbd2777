package stream

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
)

const maxMessageSize = 1 << 20

// WriteMessage writes v as a length (u32, big endian) followed by JSON, in one call of Write.
func WriteMessage(w io.Writer, v any) error {
	j, err := json.Marshal(v)
	if err == nil {
		_, err = w.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(j))), j...))
	}
	return err
}

// ReadMessage reads exactly one message of WriteMessage into v. It ignores unknown fields, and refuses more than 1 MiB.
func ReadMessage(r io.Reader, v any) error {
	var head [4]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return err
	}
	size := binary.BigEndian.Uint32(head[:])
	if size > maxMessageSize {
		return fmt.Errorf("status message of %d bytes is too large", size)
	}
	b := make([]byte, size)
	if _, err := io.ReadFull(r, b); err != nil {
		return err
	}
	return json.Unmarshal(b, v)
}
