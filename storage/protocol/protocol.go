// Package protocol negotiates the version of the protocols between nodes.
//
// One number covers them all. Both ends state their Range when they open a Raft stream, a tunnel, a connection between
// routers or to an edge, or a site's connection to its hub. The store's RPC runs inside connections between routers.
// What is stored follows storage.FeatureLevel instead, because it outlives the connection.
package protocol

import "fmt"

// Version is the newest version that this build supports. Raise it by one for each minor release.
const Version = 2

// Range is an inclusive range of versions. The zero Range, of a peer that states none, matches no build.
type Range struct {
	Min uint8 `json:"min"`
	Max uint8 `json:"max"`
}

// Supported returns the versions of this release and of the one before it.
func Supported() Range { return Range{Min: max(Version-1, 1), Max: Version} }

// Negotiate returns the highest version that both this node's range r and the peer's contain, so both ends get the same
// result. If there is none, the error names both ranges and the remedy. It is true at either end, and can be sent to the peer.
func (r Range) Negotiate(peer Range) (version uint8, err error) {
	older, newer := r, peer
	if peer.Max < r.Max {
		older, newer = peer, r
	}
	if older.Max < newer.Min {
		return 0, fmt.Errorf("the older node supports protocol versions %d to %d, and the newer one %d to %d; "+
			"upgrade the older node, so that they are at most one release apart", older.Min, older.Max, newer.Min, newer.Max)
	}
	return older.Max, nil
}
