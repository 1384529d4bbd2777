package multicast

import (
	"strconv"
	"strings"

	"github.com/posthouse/posthouse/router/internal/mesh"
)

// The origin (the publisher's router) computes the tree of routers along which a message travels. Each copy between routers
// carries the remaining subtree as text, so that the next router knows where to forward the copy. This file has that text format.

// appendPath appends the text form of a subtree of routers. Each router is written as space-separated words: its name, its
// children in the same form, and a closing slash. The name is prefixed with a slash if the router only forwards the copy, and is
// not a recipient. Names contain neither slashes nor spaces.
//
// For example, " b c / /d e / / /" sends a copy to the recipient b, whose children are c and d. c is a recipient, and d only
// forwards the copy to the recipient e.
func appendPath(text []byte, b *mesh.Branch) []byte {
	text = append(text, ' ')
	if !b.Recipient {
		text = append(text, '/')
	}
	text = append(text, b.Router...)
	for i := range b.Next {
		text = appendPath(text, &b.Next[i])
	}
	return append(text, " /"...)
}

// maxHops bounds the depth of a path.
const maxHops = 256

// parsePath parses the children of a router in the format of appendPath, and returns the remaining words.
func parsePath(words []string, hops int) (next []mesh.Branch, rest []string) {
	if hops > maxHops {
		return nil, nil
	}
	for len(words) > 0 && words[0] != "/" {
		name, passes := strings.CutPrefix(words[0], "/")
		b := mesh.Branch{Router: name, Recipient: !passes}
		b.Next, words = parsePath(words[1:], hops+1)
		next = append(next, b)
	}
	return next, words[min(1, len(words)):]
}

// pathEpoch identifies the version of the topology with which the origin router routed a copy. A router uses it to detect a copy
// that arrives on an old path after copies on a newer path (Transit.InOrder). The text form is "origin/incarnation/number".
type pathEpoch struct {
	origin, incarnation string
	number              uint64
}

func parseEpoch(word string) (s pathEpoch) {
	origin, rest, _ := strings.Cut(word, "/")
	incarnation, number, _ := strings.Cut(rest, "/")
	s.origin = origin
	s.incarnation = incarnation
	s.number, _ = strconv.ParseUint(number, 36, 64)
	return s
}
