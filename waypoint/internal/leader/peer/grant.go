package peer

import (
	"cmp"
	"errors"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A router that is not a cluster member is restricted by its grant (the users and addresses that the router may serve), so the
// leader checks each publish and link of such a router. A link is checked only when it attaches. So when the users or grants
// change, the waypoint (the store) closes its Session with the router. The router then attaches all its links again, and each
// link is checked against the new grant.

// MayPublish reports whether the router may publish to address, and may use the user-id in payload. payload may be nil.
func (s *Session) MayPublish(address string, payload []byte) bool {
	if !s.restricted {
		return true
	}
	p := s.table.cfg.Guard.Router(s.Router)
	return s.denied(cmp.Or(p.Check(auth.Send, address), p.CheckMessage(payload))) == nil
}

// Payer returns the user who is charged when the router publishes on behalf of user. If the router's grant does not allow that
// user, auth.Anonymous is charged instead.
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
		return nil // The subscription does not exist. The caller detects that too, and refuses the link.
	}
	p := s.table.cfg.Guard.Router(s.Router)
	var err error
	if cur.BoundQueue != "" {
		err = p.Check(auth.Receive, cur.BoundQueue)
	} else if cur.Owner != auth.QueueOwner {
		// This is a user's subscription and not a queue, so the router must also be allowed to act for the subscription's owner.
		p = s.table.cfg.Guard.UserAt(cur.Owner, s.Router)
		err = p.CheckUser(cur.Owner)
	}
	if s.denied(cmp.Or(err, p.Check(auth.Receive, cur.Address))) != nil {
		return errLinkDenied
	}
	return s.denied(p.CheckBacklog(cur.StoredAddresses))
}

// denied records a failed permission check, and returns err unchanged. If err is nil, nothing is recorded. Every denial is
// counted, but each session writes at most one denial per second to the audit log.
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
