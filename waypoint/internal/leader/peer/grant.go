package peer

import (
	"cmp"
	"errors"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A router that is not a cluster member is limited by its grant. The leader checks each of its publishes and links. When
// the users or grants change, the waypoint resets the router's session, so that its links are checked again.

// MayPublish reports whether the router may publish to the address, and with the user-id in payload, which may be nil.
func (s *Session) MayPublish(address string, payload []byte) bool {
	if !s.restricted {
		return true
	}
	p := s.table.cfg.Guard.Router(s.Router)
	return s.denied(cmp.Or(p.Check(auth.Send, address), p.CheckMessage(payload))) == nil
}

// Payer returns the user to charge for what the router publishes in the name of user.
func (s *Session) Payer(user string) string {
	if !s.restricted {
		return strings.TrimPrefix(user, rpc.MovedFor)
	}
	return s.table.cfg.Guard.Grant(s.Router).Payer(user)
}

// errLinkDenied does not name the subscription's owner or address, which the router may not know.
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

// denied counts err if it is not nil, records at most one per second in the audit log, and returns it.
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
