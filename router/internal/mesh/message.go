package mesh

import "cmp"

// Message is what one router says to a neighbour. Each part may be missing.
type Message struct {
	Hello  *Hello   `json:"hello,omitempty"`
	States []State  `json:"states,omitempty"`
	Wants  []Wanted `json:"wants,omitempty"`
}

// Hello says who speaks, and what it has heard of others: whoever has heard more says so. It is the first word on a connection, and comes again all the time.
type Hello struct {
	Router string           `json:"router"`
	Boot   uint64           `json:"boot"`
	Hears  string           `json:"hears,omitempty"` // who is at the other end of this connection, if that has said so
	Has    map[string]Heard `json:"has,omitempty"`   // by router, itself included
}

// Heard is how much has been heard of a router.
type Heard struct {
	Version Version `json:"v"`
	Wants   uint64  `json:"w,omitempty"` // the number of its last change of addresses
}

// Version orders what a router says of itself: by its start, which has a higher number each time, and by a number within.
type Version struct {
	Boot uint64 `json:"b"`
	Seq  uint64 `json:"s"`
}

// Compare orders versions, the older one first.
func (v Version) Compare(w Version) int {
	return cmp.Or(cmp.Compare(v.Boot, w.Boot), cmp.Compare(v.Seq, w.Seq))
}

// State is a router's neighbours, with the cost of the way to each. A way counts only if both say so.
type State struct {
	Router     string            `json:"router"`
	Version    Version           `json:"v"`
	Neighbours map[string]uint32 `json:"to"`
}

// Wanted is a change of the addresses that are wanted or served at a router. Set has all that has changed after From and up to Seq, as it is then; from 0 on
// it is all there is.
type Wanted struct {
	Router string            `json:"router"`
	Boot   uint64            `json:"boot"`
	From   uint64            `json:"from,omitempty"`
	Seq    uint64            `json:"seq"`
	Set    map[string]uint64 `json:"set,omitempty"` // 0: no longer
}
