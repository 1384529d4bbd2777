// Package protocol negotiates the version of the protocols between nodes.
//
// All these protocols share one version number. Both ends send their Range when they open a Raft stream, a tunnel, a connection
// between routers or to an edge, or a site's connection to its hub. The store's RPC needs no negotiation, because it runs inside
// connections between routers.
//
// Stored data outlives any connection, so its format is versioned by storage.FeatureLevel instead.
package protocol

import "fmt"

// Version is the newest version that this build supports. Raise it by one for each minor release.
const Version = 3

// Range is an inclusive range of versions. A peer that sends no range has the zero Range, which is compatible with no build.
type Range struct {
	Min uint8 `json:"min"`
	Max uint8 `json:"max"`
}

// Supported returns the range that covers this release and the previous release.
func Supported() Range { return Range{Min: max(Version-1, 1), Max: Version} }

// Negotiate returns the highest version that is in both this node's range r and the peer's range, so both ends get the same
// result. For example, the ranges 1 to 2 and 2 to 3 yield version 2.
//
// If the ranges do not overlap, the error names both ranges and the remedy. The error's text is the same at both ends, so it can
// be sent to the peer.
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
