package mesh

import "cmp"

// Message is sent from a router to a neighbor. All parts are optional.
type Message struct {
	Hello    *Hello           `json:"hello,omitempty"`
	States   []State          `json:"states,omitempty"`
	Interest []InterestUpdate `json:"interest,omitempty"`
}

// Hello names the sender and lists which version of each router's state and interest the sender has, so that the receiver can
// respond with anything newer. A router's state lists its neighbors, and its interest lists the addresses that it consumes or
// serves. Hello is the first message on a connection, and is repeated every helloInterval.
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

// Version orders the states of one router.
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

// InterestUpdate holds the current value of every address whose interest changed in the sequence numbers (From, Seq]. If From is
// 0, the update replaces the router's whole interest.
type InterestUpdate struct {
	Router      string            `json:"router"`
	Incarnation uint64            `json:"boot"`
	From        uint64            `json:"from,omitempty"`
	Seq         uint64            `json:"seq"`
	Set         map[string]uint64 `json:"set,omitempty"` // 0 withdraws the interest
}
