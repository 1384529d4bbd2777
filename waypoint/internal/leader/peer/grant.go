package peer

import (
	"cmp"
	"errors"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A router that is not a cluster member is restricted by its grant, so the leader checks each publish and link of such a router.
// When the users or grants change, the waypoint resets the router's session, so that the links are checked again.

// MayPublish reports whether the router may publish to address, and may use the user-id in payload. payload may be nil.
func (s *Session) MayPublish(address string, payload []byte) bool {
	if !s.restricted {
		return true
	}
	p := s.table.cfg.Guard.Router(s.Router)
	return s.denied(cmp.Or(p.Check(auth.Send, address), p.CheckMessage(payload))) == nil
}

// Payer returns the user who is charged when the router publishes on behalf of user.
func (s *Session) Payer(user string) string {
	if !s.restricted {
		return strings.TrimPrefix(user, rpc.MovedFor)
	}
	return s.table.cfg.Guard.Grant(s.Router).Payer(user)
}

// errLinkDenied omits the subscription's owner and address, which must not be revealed to the router.
var errLinkDenied = errors.New("the subscription's owner or address is not granted to this router; see `posthouse router ls`")

// CheckAttach returns an error if the subscription exists and the router may not receive from it.
func (s *Session) CheckAttach(sub uint64) error {
	if !s.restricted {
		return nil
	}
	cur, ok := s.table.cfg.Machine.Cursor(sub)
	if !ok {
		return nil // the caller refuses the link as deleted
	}
	p := s.table.cfg.Guard.Router(s.Router)
	var err error
	if cur.BoundQueue != "" {
		err = p.Check(auth.Receive, cur.BoundQueue)
	} else if cur.Owner != auth.QueueOwner {
		// A subscription belongs to a user, for whom the router must be allowed to act. A queue belongs to no user.
		p = s.table.cfg.Guard.UserAt(cur.Owner, s.Router)
		err = p.CheckUser(cur.Owner)
	}
	if s.denied(cmp.Or(err, p.Check(auth.Receive, cur.Address))) != nil {
		return errLinkDenied
	}
	return s.denied(p.CheckBacklog(cur.StoredAddresses))
}

// denied returns err. A non-nil err is counted as a denial, and is written to the audit log at most once per second and session.
func (s *Session) denied(err error) error {
	guard := s.table.cfg.Guard
	actor := auth.Actor{Via: auth.ViaRouter, Router: s.Router}
	switch {
	case err == nil:
	case time.Since(s.lastDenial) < time.Second:
		guard.CountDenial(actor)
	default:
		s.lastDenial = time.Now()
		guard.Denied(actor, err)
	}
	return err
}
