package wire

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/storage/protocol"
)

// Properties of the open frame that state the lowest and the highest protocol version that a node supports, each as a ubyte.
const (
	PropMinVersion amqp.Symbol = "posthouse:protocol-min"
	PropMaxVersion amqp.Symbol = "posthouse:protocol-max"
)

// WithVersions adds this build's protocol versions to the properties of an open frame, and returns the same map.
func WithVersions(properties map[amqp.Symbol]any) map[amqp.Symbol]any {
	properties[PropMinVersion] = protocol.Supported().Min
	properties[PropMaxVersion] = protocol.Supported().Max
	return properties
}

// Negotiate returns the protocol version to use with the node that sent an open frame, or an error if the two nodes have no
// version in common.
func Negotiate(remote *amqp.Open) (version uint8, err error) {
	var peer protocol.Range
	peer.Min, _ = remote.Properties[PropMinVersion].(uint8)
	peer.Max, _ = remote.Properties[PropMaxVersion].(uint8)
	return protocol.Supported().Negotiate(peer)
}
