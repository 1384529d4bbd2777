package mesh

import "cmp"

// Message is a message of the routing protocol, which a router sends to a neighbor. Routers spread two things about each router:
// its state, which lists its neighbors, and its interest, which lists the addresses that it consumes or serves. All parts of a
// Message are optional.
type Message struct {
	Hello    *Hello           `json:"hello,omitempty"`
	States   []State          `json:"states,omitempty"`
	Interest []InterestUpdate `json:"interest,omitempty"`
}

// Hello names the sender and lists which version of each router's state and interest the sender has, so that the receiver can
// respond with anything newer. Hello is the first message on a connection, and is repeated every helloInterval.
type Hello struct {
	Router string            `json:"router"`
	Peer   string            `json:"peer,omitempty"` // the receiver's name, if known to the sender
	Has    map[string]Digest `json:"has,omitempty"`  // by router, including the sender
}

// Digest is the version of a router's state and interest that the sender of a Hello has.
type Digest struct {
	Version     Version `json:"v"`
	InterestSeq uint64  `json:"w,omitempty"` // the sequence number of the last interest update
}

// Version orders the states of one router. Incarnation identifies a start of the router, and Seq counts the states since then.
type Version struct {
	Incarnation uint64 `json:"b"`
	Seq         uint64 `json:"s"`
}

// Compare returns -1 if v is older than w, 0 if they are equal, and +1 otherwise.
func (v Version) Compare(w Version) int {
	return cmp.Or(cmp.Compare(v.Incarnation, w.Incarnation), cmp.Compare(v.Seq, w.Seq))
}

// State lists a router's neighbors and the cost of the link to each. A link is used only if both ends list each other.
type State struct {
	Router    string            `json:"router"`
	Version   Version           `json:"v"`
	Neighbors map[string]uint32 `json:"to"`
}

// InterestUpdate carries changes to a router's interest. Each router numbers its own updates, and Set holds every address that
// changed after update From, up to and including update Seq. If From is 0, Set replaces the router's whole interest. The values
// in Set, such as the number of consumers, are opaque to this package.
type InterestUpdate struct {
	Router      string            `json:"router"`
	Incarnation uint64            `json:"boot"`
	From        uint64            `json:"from,omitempty"`
	Seq         uint64            `json:"seq"`
	Set         map[string]uint64 `json:"set,omitempty"` // 0 withdraws the interest
}
