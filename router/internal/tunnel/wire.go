package tunnel

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
)

// Preface is what a carrier begins with on the side that has dialled it, where others begin with AMQP's header or TLS.
const Preface = "PHCR"

const version = 1

// greeting is the first word on a carrier, from both ends.
type greeting struct {
	Router  string `json:"router"`
	Network string `json:"network"`
	Version int    `json:"version"`
	Cost    uint32 `json:"cost,omitempty"` // as this end has it
	Start   uint64 `json:"start"`          // Config.Start
}

// request begins a stream.
type request struct {
	From string   `json:"from"`
	To   string   `json:"to"`
	Via  []string `json:"via,omitempty"` // routers that have handed it on
}

// reply is the answer to it, from its end or from where it can't go on.
type reply struct {
	Error string `json:"error,omitempty"`
}

const maxWord = 64 << 10

// write writes a word: its length, and JSON.
func write(w io.Writer, v any) error {
	data, err := json.Marshal(v)
	if err != nil {
		return err
	}
	_, err = w.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(data))), data...))
	return err
}

// read reads a word, and nothing that is behind it.
func read(r io.Reader, v any) error {
	var size [4]byte
	if _, err := io.ReadFull(r, size[:]); err != nil {
		return err
	}
	if string(size[:]) == "AMQP" {
		return errors.New("clients connect there; nodes have another port")
	}
	n := binary.BigEndian.Uint32(size[:])
	if n > maxWord {
		return fmt.Errorf("a word of %d bytes, where %d are the most", n, maxWord)
	}
	data := make([]byte, n)
	if _, err := io.ReadFull(r, data); err != nil {
		return err
	}
	return json.Unmarshal(data, v)
}
