package tunnel

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"github.com/posthouse/posthouse/storage/protocol"
)

// Preface is the first thing that the dialer of a tunnel sends. It distinguishes tunnels from AMQP and TLS on a shared
// port.
const Preface = "PHCR"

// greeting is the first message from each end of a tunnel, which is a multiplexed connection between two neighboring routers.
type greeting struct {
	Router      string         `json:"router"`
	Network     string         `json:"network"`
	Versions    protocol.Range `json:"versions"`
	Cost        uint32         `json:"cost,omitempty"` // the tunnel's routing cost, as configured at the sender
	Incarnation uint64         `json:"start"`
}

// request is the first message on a stream (one of a tunnel's byte streams). It asks for a connection to the router To, which the
// routers in between relay.
type request struct {
	From string   `json:"from"`
	To   string   `json:"to"`
	Via  []string `json:"via,omitempty"` // the transit routers crossed so far
	// Route lists the routers that are still ahead, ending with To. Release 0.1.0 neither sends nor forwards it, and each further
	// router then chooses the next hop itself.
	Route []string `json:"route,omitempty"`
}

// reply is the response to a request. It comes from the destination, or from the router at which the request failed.
type reply struct {
	Error string `json:"error,omitempty"`
	Cost  uint64 `json:"cost,omitempty"` // of the tunnels between the sender and the destination; always 0 from release 0.1.0
}

const maxMessageSize = 64 << 10

// write writes a message as a 32-bit length followed by JSON.
func write(w io.Writer, v any) error {
	data, err := json.Marshal(v)
	if err != nil {
		return err
	}
	_, err = w.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(data))), data...))
	return err
}

// read reads exactly one message.
func read(r io.Reader, v any) error {
	var size [4]byte
	if _, err := io.ReadFull(r, size[:]); err != nil {
		return err
	}
	if string(size[:]) == "AMQP" {
		return errors.New("that is the client port; routers connect on the router port")
	}
	n := binary.BigEndian.Uint32(size[:])
	if n > maxMessageSize {
		return fmt.Errorf("message of %d bytes exceeds the limit of %d", n, maxMessageSize)
	}
	data := make([]byte, n)
	if _, err := io.ReadFull(r, data); err != nil {
		return err
	}
	return json.Unmarshal(data, v)
}
