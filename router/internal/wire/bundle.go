package wire

import (
	"encoding/binary"

	"github.com/posthouse/posthouse/router/amqp"
)

// A run is several small, presettled messages of one publisher to one address, which travel as one copy. Its payload is each message
// after its length, in two bytes in big-endian order.

// BundlesVersion is the first protocol version whose routers take runs.
const BundlesVersion = 2

// Bounds on a run. They are part of the protocol.
const (
	MaxBundleMessages   = 64
	MaxBundleMessageLen = 2 << 10 // in bytes
)

// bundleHeaderLen is the number of bytes before each message of a run.
const bundleHeaderLen = 2

// BundleHeader returns the bytes that precede a message of a run.
func BundleHeader(message []byte) (header [bundleHeaderLen]byte) {
	binary.BigEndian.PutUint16(header[:], uint16(len(message)))
	return header
}

// CutBundle returns the first message of a valid run that is not empty, and the rest of the run. Both alias run.
func CutBundle(bundle []byte) (message, rest []byte) {
	end := bundleHeaderLen + int(binary.BigEndian.Uint16(bundle))
	return bundle[bundleHeaderLen:end], bundle[end:]
}

var errMalformedBundle = amqp.Errorf(amqp.ErrCondDecodeError, "a bundle between routers must have 1 to %d whole messages of 1 to %d bytes",
	MaxBundleMessages, MaxBundleMessageLen)

// CountBundle returns the number of messages in a run, or an error if the run is not valid. It does not check the messages.
func CountBundle(bundle []byte) (messages uint8, err error) {
	for ; len(bundle) >= bundleHeaderLen && messages < MaxBundleMessages; messages++ {
		size := int(binary.BigEndian.Uint16(bundle))
		if size == 0 || size > min(MaxBundleMessageLen, len(bundle)-bundleHeaderLen) {
			break
		}
		bundle = bundle[bundleHeaderLen+size:]
	}
	if len(bundle) > 0 || messages == 0 {
		return 0, errMalformedBundle
	}
	return messages, nil
}
