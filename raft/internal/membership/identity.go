package membership

// Nodes refer to each other by three kinds of name. Each kind extends the previous kind:
//
//	node       a          chosen by the operator; a later machine may reuse the name
//	directory  a/3f9c     the node and the random ID of its data directory
//	server ID  a/3f9c.0   the directory and the generation of one group's log; names a replica, and is never reused

import (
	"fmt"
	"strconv"
	"strings"
)

// NodeOf returns the node name in a "name/directory ID" or a server ID.
func NodeOf(self string) string {
	name, _, _ := strings.Cut(self, "/")
	return name
}

// ServerID returns the Raft ID of a replica in the directory self. generation counts how often the group's log was discarded
// there. A new directory or a discarded log thus results in a new ID, so that the new replica never votes under the old replica's
// ID.
func ServerID(self string, generation uint32) string { return fmt.Sprintf("%s.%d", self, generation) }

// DirectoryOf returns the "name/directory ID" in a server ID.
func DirectoryOf(server string) string {
	directory, _, _ := strings.CutLast(server, ".")
	return directory
}

// ValidName reports whether s is a valid node name. In particular, a name cannot contain the "/" of a server ID.
func ValidName(s string) bool {
	return s != "" && len(s) <= 128 && strings.IndexFunc(s, func(r rune) bool {
		return !((r >= 'a' && r <= 'z') || (r >= 'A' && r <= 'Z') || (r >= '0' && r <= '9') || r == '-' || r == '_' || r == '.')
	}) < 0
}

// Incarnation identifies one run of a process on a data directory. Number is incremented and synced at each open, and
// Nonce is random.
type Incarnation struct {
	Number uint64
	Nonce  string
}

// String returns "number/nonce", which is also the form in a handshake.
func (o Incarnation) String() string { return strconv.FormatUint(o.Number, 10) + "/" + o.Nonce }
