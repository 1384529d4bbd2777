package wire

import (
	"encoding/binary"

	"github.com/posthouse/posthouse/router/amqp"
)

// A run is several small, presettled messages of one publisher to one address, which travel as one copy. Its payload is each message
// after its length, in two bytes in big-endian order.

// RunsVersion is the first protocol version whose routers take runs.
const RunsVersion = 2

// Bounds on a run. They are part of the protocol.
const (
	MaxRunMessages   = 64
	MaxRunMessageLen = 2 << 10 // in bytes
)

// runHeaderLen is the number of bytes before each message of a run.
const runHeaderLen = 2

// RunHeader returns the bytes that precede a message of a run.
func RunHeader(message []byte) (header [runHeaderLen]byte) {
	binary.BigEndian.PutUint16(header[:], uint16(len(message)))
	return header
}

// CutRun returns the first message of a valid run that is not empty, and the rest of the run. Both alias run.
func CutRun(run []byte) (message, rest []byte) {
	end := runHeaderLen + int(binary.BigEndian.Uint16(run))
	return run[runHeaderLen:end], run[end:]
}

var errMalformedRun = amqp.Errorf(amqp.ErrCondDecodeError, "a run between routers must have 1 to %d whole messages of 1 to %d bytes",
	MaxRunMessages, MaxRunMessageLen)

// CountRun returns the number of messages in a run, or an error if the run is not valid. It does not check the messages.
func CountRun(run []byte) (messages uint8, err error) {
	for ; len(run) >= runHeaderLen && messages < MaxRunMessages; messages++ {
		size := int(binary.BigEndian.Uint16(run))
		if size == 0 || size > min(MaxRunMessageLen, len(run)-runHeaderLen) {
			break
		}
		run = run[runHeaderLen+size:]
	}
	if len(run) > 0 || messages == 0 {
		return 0, errMalformedRun
	}
	return messages, nil
}
