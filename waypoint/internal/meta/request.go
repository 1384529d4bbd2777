package meta

import (
	"cmp"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// request is an RPC call to the meta leader, and gets exactly one response. A caller whose request times out retries.
type request struct {
	table    *requestTable
	msg      proto.Message
	user     string // the user whose turn the request takes in the fairQueue
	reply    func(proto.Message, error)
	deadline time.Time
	answered bool
}

// respond completes the request with a response, which may be nil, unless the request is already complete.
func (q *request) respond(response proto.Message) { q.finish(response, nil) }

// fail completes the request with an error, unless the request is already complete.
func (q *request) fail(err error) { q.finish(nil, err) }

func (q *request) finish(response proto.Message, err error) {
	if q.answered {
		return
	}
	q.answered = true
	delete(q.table.open, q)
	q.table.admitted.Add(-1)
	q.reply(response, err)
}

// requestTable tracks the requests in progress, and bounds their number and duration.
type requestTable struct {
	*env
	open     map[*request]struct{}
	admitted atomic.Int64 // len(open), plus the requests that have not reached the loop yet
}

// maxOpenRequests bounds the requests in progress.
const maxOpenRequests = 50_000

// requestTimeout is how long a request may take before it fails as unavailable.
const requestTimeout = 10 * time.Second

// admit registers a request and calls start on the loop's goroutine, or fails the request. It is safe for concurrent use.
func (rt *requestTable) admit(q *request, start func()) {
	if rt.admitted.Add(1) > maxOpenRequests {
		rt.admitted.Add(-1)
		q.reply(nil, &rpc.UnavailableError{Text: "meta has too many requests in progress"})
		return
	}
	q.table = rt
	q.deadline = time.Now().Add(requestTimeout)
	rt.loop.PostOr(func() {
		rt.open[q] = struct{}{}
		start()
	}, func() { q.reply(nil, rt.loop.NotLeader()) })
}

// failOverdue fails the requests whose deadline has passed, and reports whether there were any.
func (rt *requestTable) failOverdue(now time.Time) (failed bool) {
	for q := range rt.open {
		if now.After(q.deadline) {
			q.fail(&rpc.UnavailableError{Text: rpc.Name(q.msg) + " timed out; it may still take effect"})
			failed = true
		}
	}
	return failed
}

func (rt *requestTable) failAll(err error) {
	for q := range rt.open {
		q.fail(err)
	}
}

// handle receives a request from the network. The leadership is verified before the request reads any state, so that no
// response comes from a deposed leader.
func (c *controller) handle(_ string, req proto.Message, reply func(proto.Message, error)) {
	q := &request{msg: req, reply: reply, user: requestUser(req)}
	enqueue := func() { c.fairQueue.add(q, func() { c.dispatch(q) }) }
	c.requests.admit(q, func() { c.leadership.whenVerified(enqueue) })
}

// requestUser returns the user that a request is made for, or "" for routers' reports and operators' changes.
func requestUser(req proto.Message) string {
	switch in := req.(type) {
	case interface{ GetIdentity() *pb.Identity }:
		return in.GetIdentity().GetOwner()
	case interface{ GetUser() string }:
		return in.GetUser()
	case interface{ GetOwner() string }:
		return cmp.Or(in.GetOwner(), Operator)
	}
	return ""
}

// dispatch passes a request to its handler.
func (c *controller) dispatch(q *request) {
	switch in := q.msg.(type) {
	case *pb.OpenRequest:
		c.links.open(q, in)
	case *pb.LookupRequest:
		c.links.lookup(q, in)
	case *pb.RemoveRequest:
		c.links.remove(q, in)
	case *pb.ReportDetachRequest:
		c.links.detach(q, in)
	case *pb.OpenQueueRequest:
		c.queues.open(q, in, 0, 0)
	case *pb.ExchangeRequest:
		c.queues.exchange(q, in)
	case *pb.ReportLossRequest:
		c.losses.report(q, in)
	case *pb.AckLossRequest:
		c.losses.ack(q, in)
	case *pb.WithdrawRequest:
		c.leases.withdraw(q, in)
	case *pb.ReportIdleRequest:
		c.queues.retireIdle(q, in)
	case *pb.FindDeadRoutersRequest:
		q.respond(&pb.FindDeadRoutersResponse{Dead: c.machine.deadRouters(in.Routers)})
	case *pb.CreateSubscriptionRequest:
		c.admin.create(q, in)
	case *pb.ListSubscriptionsRequest:
		c.admin.list(q, in)
	case *pb.SetLimitsRequest:
		c.admin.setLimits(q, in)
	case *pb.EditSubscriptionRequest:
		c.admin.edit(q, in)
	case *pb.DeleteSubscriptionRequest:
		c.admin.remove(q, in)
	case *pb.UndeleteRequest:
		c.admin.undelete(q, in)
	case *pb.GetAccountRequest:
		c.admission.getAccount(q, in)
	case *pb.GetPolicyRequest:
		c.admin.getPolicy(q)
	case *pb.SetPolicyRequest:
		c.admin.setPolicy(q, in)
	case *pb.GetAuthRequest:
		c.admin.getAuth(q)
	case *pb.SetAuthRequest:
		c.admin.setAuth(q, in)
	case *pb.RefreshKeysRequest:
		c.cfg.Keys.Refresh(in.Issuers)
		q.respond(nil)
	case *pb.GetKeyFetchesRequest:
		q.respond(c.cfg.Keys.Fetches())
	default:
		q.fail(rpc.Unsupported(in))
	}
}
