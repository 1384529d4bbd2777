package forward

import (
	"hash/fnv"

	"github.com/posthouse/posthouse/router/account"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/calls"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/router/store"
)

// envelope is what a router knows about a message besides its bytes: who has published it, and how.
//
// The goroutine that reads or creates the message fills it in. It no longer changes once the message waits for admission or
// has a copy, so it needs no lock.
type envelope struct {
	user       string // the publisher's user, also if it is connected to an edge
	remoteUser userID // replaces user in a copy from another router

	// For no-local: the publisher's connection to this router, and its client. Zero for a copy from an interior router.
	conn   uint64
	client selector.ClientHash

	key      *store.DedupKey // for deduplication; may be nil
	origin   *model.Origin   // nil unless another cluster forwards the message
	tag      []byte          // kept only for a presettled message on an anonymous link
	arrived  int64           // Forwarder.ticks when a publisher sent it
	delay    amqp.Delay      // from the message's annotations
	priority endpoint.Priority
	callPart calls.Part

	presettled bool // the publisher sent it settled, whatever the last hop did
	resent     bool // an edge has sent it before, so direct subscribers may already have it
	noCreate   bool // the publisher may not auto-create a queue
	marker     bool // a flush marker, not a message (path.go)
}

// userID tells the publishers' users apart. It is a hash, so that copies between routers do not reveal user names.
type userID uint64

// noUser is the userID of a publisher without a login.
const noUser userID = 0

// userID returns the ID of the user who has published the message.
func (e *envelope) userID() userID {
	if !account.IsUser(e.user) {
		return e.remoteUser
	}
	h := fnv.New64a()
	h.Write([]byte(e.user))
	return userID(h.Sum64())
}

// isRecent reports whether a publisher sent the message so shortly before now, in Forwarder.ticks, that it cannot have
// timed out waiting for the outcome.
func (e *envelope) isRecent(now int64) bool { return now-e.arrived < ActiveTicks }
