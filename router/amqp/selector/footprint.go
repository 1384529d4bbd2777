package selector

import "reflect"

var nodeSize = int64(reflect.TypeFor[node]().Size())

// Footprint estimates the bytes that s refers to.
func (s *Selector) Footprint() int64 {
	const bytesPerCharacter = 8 // the text, its literals and its LIKE patterns
	return bytesPerCharacter*int64(len(s.text)) + s.root.footprint()
}

func (n *node) footprint() int64 {
	size := nodeSize * int64(cap(n.args))
	for i := range n.args {
		size += n.args[i].footprint()
	}
	return size
}
