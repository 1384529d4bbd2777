package meta

import (
	"encoding/json"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// request is an RPC call to the meta leader. It gets exactly one response; a caller whose request times out retries.
type request struct {
	table    *requestTable
	op       string
	body     []byte
	reply    func([]byte, error)
	deadline time.Time
	answered bool
}

// respond completes the request with a response, which may be nil. It does nothing if the request is already complete.
func (q *request) respond(response any) {
	var body []byte
	if response != nil {
		b, err := json.Marshal(response)
		if err != nil {
			q.fail(&rpc.UnavailableError{Text: err.Error()})
			return
		}
		body = b
	}
	q.finish(body, nil)
}

// fail completes the request with an error. It does nothing if the request is already complete.
func (q *request) fail(err error) { q.finish(nil, err) }

func (q *request) finish(body []byte, err error) {
	if q.answered {
		return
	}
	q.answered = true
	delete(q.table.open, q)
	q.table.admitted.Add(-1)
	q.reply(body, err)
}

// requestTable tracks the requests in progress, to bound their number and their duration.
type requestTable struct {
	*env
	open     map[*request]struct{}
	admitted atomic.Int64 // open requests, and those posted to the loop
}

func newRequestTable(e *env) *requestTable {
	return &requestTable{env: e, open: map[*request]struct{}{}}
}

// maxOpenRequests bounds the requests in progress.
const maxOpenRequests = 50_000

// admit registers a request and calls start on the loop's goroutine, or fails the request. It is safe for concurrent use.
func (rt *requestTable) admit(q *request, start func()) {
	if rt.admitted.Add(1) > maxOpenRequests {
		rt.admitted.Add(-1)
		q.reply(nil, &rpc.UnavailableError{Text: "meta has too many requests in progress"})
		return
	}
	q.table, q.deadline = rt, time.Now().Add(rt.cfg.RequestTimeout)
	rt.loop.PostOr(func() {
		rt.open[q] = struct{}{}
		start()
	}, func() { q.reply(nil, rt.loop.NotLeader()) })
}

// failOverdue fails the requests whose deadline has passed, and reports whether there were any.
func (rt *requestTable) failOverdue(now time.Time) (failed bool) {
	for q := range rt.open {
		if now.After(q.deadline) {
			q.fail(&rpc.UnavailableError{Text: q.op + " timed out; it may still take effect"})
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
func (c *controller) handle(_, op string, body []byte, reply func([]byte, error)) {
	q := &request{op: op, body: body, reply: reply}
	c.requests.admit(q, func() { c.verifier.whenVerified(func() { c.dispatch(q) }) })
}

// dispatch passes a request to its handler.
func (c *controller) dispatch(q *request) {
	switch q.op {
	case rpc.OpOpen:
		decode(q, c.links.open)
	case rpc.OpLookup:
		decode(q, c.links.lookup)
	case rpc.OpRemove:
		decode(q, c.links.remove)
	case rpc.OpLeave:
		decode(q, c.links.detach)
	case rpc.OpHeld:
		decode(q, func(q *request, in *rpc.FindEndedRequest) {
			q.respond(rpc.FindEndedResponse{Ended: c.machine.ended(in.Subs)})
		})
	case rpc.OpKeep:
		decode(q, func(q *request, in *rpc.OpenQueueRequest) { c.queues.open(q, in, 0) })
	case rpc.OpIdle:
		decode(q, c.queues.retireIdle)
	case rpc.OpGone:
		decode(q, func(q *request, in *rpc.FindDeadRoutersRequest) {
			q.respond(rpc.FindDeadRoutersResponse{Dead: c.machine.deadRouters(in.Routers)})
		})
	case rpc.OpIsolated:
		decode(q, c.losses.report)
	case rpc.OpHeard:
		decode(q, c.losses.ack)
	case opCreate:
		decode(q, c.admin.create)
	case opList:
		decode(q, c.admin.list)
	case opSet:
		decode(q, c.admin.setLimits)
	case opDrop:
		decode(q, c.admin.remove)
	case opUndelete:
		decode(q, c.admin.undelete)
	case opPolicy:
		decode(q, c.admin.setPolicy)
	case opTellPolicy:
		c.admin.getPolicy(q)
	case opWithdraw:
		decode(q, c.leases.withdraw)
	case opStatus:
		q.respond(c.admin.status())
	default:
		q.fail(refusal(amqp.ErrCondNotImplemented, "meta does not know the operation %q", q.op))
	}
}

func decode[T any](q *request, fn func(*request, *T)) {
	in := new(T)
	if err := json.Unmarshal(q.body, in); err != nil {
		q.fail(refusal(amqp.ErrCondDecodeError, "%s: %v", q.op, err))
		return
	}
	fn(q, in)
}
