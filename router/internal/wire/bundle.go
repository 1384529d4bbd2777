package wire

import (
	"encoding/binary"

	"github.com/posthouse/posthouse/router/amqp"
)

// A bundle is several small, presettled messages from one publisher to one address, which travel between routers in one AMQP
// delivery. In the payload, each message is preceded by its length as a big-endian uint16. For example, messages of 100 and 300
// bytes make a bundle of 404 bytes.

// Bounds on a bundle, which are part of the protocol.
const (
	MaxBundleMessages   = 64
	MaxBundleMessageLen = 2 << 10 // in bytes
)

// bundleHeaderLen is the number of bytes before each message of a bundle.
const bundleHeaderLen = 2

// BundleHeader returns the bytes that precede a message in a bundle.
func BundleHeader(message []byte) (header [bundleHeaderLen]byte) {
	binary.BigEndian.PutUint16(header[:], uint16(len(message)))
	return header
}

// CutBundle returns the first message of a bundle, and the rest of the bundle. The bundle must be valid and not empty. Both
// results alias bundle.
func CutBundle(bundle []byte) (message, rest []byte) {
	end := bundleHeaderLen + int(binary.BigEndian.Uint16(bundle))
	return bundle[bundleHeaderLen:end], bundle[end:]
}

var errMalformedBundle = amqp.Errorf(amqp.ErrCondDecodeError, "a bundle between routers must have 1 to %d whole messages of 1 to %d bytes",
	MaxBundleMessages, MaxBundleMessageLen)

// CountBundle returns the number of messages in a bundle, or an error if the bundle is malformed. It does not check the messages'
// contents.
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
