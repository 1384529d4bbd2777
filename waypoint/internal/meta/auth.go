package meta

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Meta stores the users, roles and router grants (the users and addresses that a router may serve) as one document, which the
// admin API edits by compare-and-set. A change starts a new epoch, which is a new version of the state that routers copy from
// meta. Routers therefore persist and acknowledge the change as they do a change of policy.

// authState returns the current users, roles and grants, both decoded and encoded. The caller must not modify either result.
func (m *Machine) authState() (*auth.State, []byte) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.auth, m.encodedAuth
}

func (a *applyContext) setAuth(o *pb.MetaSetAuth) outcome {
	state, err := auth.Decode(o.State)
	switch {
	case a.edits.contains(o.EditId): // the retry of a request that succeeded
	case err != nil || state.Version != a.auth.Version+1:
		// This is the compare-and-set: the new state must be the direct successor of the current state.
		return outcome{code: codeStale}
	default:
		a.auth = state
		a.encodedAuth = o.State
		a.authChanged = true
		a.formerOwners = nil
		for owner := range a.accounts.byUser {
			a.noteOwner(owner)
		}
		a.recordEdit(o.EditId)
		a.startEpoch()
	}
	return outcome{}
}

func (as *adminService) getAuth(q *request) {
	_, encoded := as.machine.authState()
	q.respond(&pb.AuthUpdate{State: encoded})
}

// setAuth replaces the users, roles and grants, and responds when every router with a lease has the new state.
func (as *adminService) setAuth(q *request, in *pb.SetAuthRequest) {
	as.proposer.add(&pb.MetaSetAuth{State: in.State, EditId: in.EditId}, func(out outcome) {
		if out.code != codeOK {
			q.fail(rpc.Errorf(amqp.ErrCondPreconditionFailed, "the users and roles have changed meanwhile"))
			return
		}
		as.leases.whenAcked(as.machine.Epoch(), func() { q.respond(nil) })
	})
}

// sendAuth sends a router the part of the auth state that the router may know, unless that state was already sent on this
// session.
func (lt *leaseTable) sendAuth(lease *routerLease) {
	state, encoded := lt.machine.authState()
	if lease.sentAuth == state {
		return
	}
	lease.sentAuth = state
	if router := lease.id.Router; !lt.cfg.Trusts(router) {
		encoded = state.Restrict(router).Encode()
	}
	lease.session.Send(&pb.AuthUpdate{State: encoded})
}
