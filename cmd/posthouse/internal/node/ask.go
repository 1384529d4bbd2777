package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// What is asked of a node about its own clients.
const (
	opConnections = "connections"
	opConnection  = "connection"
	opClose       = "close"
	opLinks       = "links"
	opTrace       = "trace"
	opUntrace     = "untrace"
	opCluster     = "cluster"
	opPing        = "ping"    // is answered with nothing
	opHops        = "hops"    // how long nodes take to answer this one
	opNetwork     = "network" // the network as this node sees it, for an edge below it
	opTraffic     = "traffic"
)

// pageQuestion is the body of opConnections and opLinks.
type pageQuestion struct {
	router.Selection
	From router.LinkPlace `json:"from"`           // of connections, the number counts alone
	Only uint64           `json:"only,omitempty"` // links of this connection alone
	Most int              `json:"most"`
}

// page answers it. Next is where to go on; nil: it is the last.
type page struct {
	Connections []admin.Connection `json:"connections,omitempty"`
	Links       []admin.Link       `json:"links,omitempty"`
	Next        *router.LinkPlace  `json:"next,omitempty"`
}

// connectionQuestion is the body of opConnection, opClose (Reason), opTrace and opUntrace. The first two are answered with an api.Connection.
type connectionQuestion struct {
	Number  uint64 `json:"number"`
	Reason  string `json:"reason,omitempty"`
	Trace   uint64 `json:"trace,omitempty"` // 0: begin one
	Payload int    `json:"payload,omitempty"`

	Nodes []string `json:"nodes,omitempty"` // of opHops
	URI   string   `json:"uri,omitempty"`   // of opNetwork: the request
}

// questions asks all nodes alike, this one too, and answers what others ask of this one.
type questions struct {
	node   *Node
	traces traces

	mu     sync.Mutex
	closed bool
	open   int
	wg     sync.WaitGroup
	ctx    context.Context // of answers; done at Close
	cancel func()
}

const (
	// maxQuestions bounds the questions of other nodes that are worked at.
	maxQuestions = 64
	// nodeAnswersWithin bounds the wait for one node, so that one that hangs does not hide the others.
	nodeAnswersWithin = 4 * time.Second
)

func newQuestions(n *Node) *questions {
	q := &questions{node: n, traces: traces{all: map[uint64]*tracing{}}}
	q.ctx, q.cancel = context.WithCancel(context.Background())
	return q
}

// Close ends all traces, and waits for answers that are under way.
func (q *questions) Close() {
	q.mu.Lock()
	q.closed = true
	q.mu.Unlock()
	q.cancel()
	q.wg.Wait()
	q.traces.close()
}

// nodes are the names of all nodes of the network, in order, as far as this one knows them.
func (q *questions) nodes() []string {
	names := append(q.members(), q.node.router.Edges()...)
	slices.Sort(names)
	return slices.Compact(names)
}

// members are those of them that are no edges below others, in order.
func (q *questions) members() []string {
	names := []string{q.node.cfg.Node}
	for name := range q.node.router.Connected() {
		names = append(names, name)
	}
	slices.Sort(names)
	return names
}

// ask asks a node, and decodes its answer into out.
func (q *questions) ask(ctx context.Context, node, op string, in, out any) error {
	body, err := json.Marshal(in)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, nodeAnswersWithin)
	defer cancel()
	var answer []byte
	if node == q.node.cfg.Node {
		answer, err = q.answer(ctx, op, body)
	} else {
		answer, err = q.node.waypoint.AskNode(ctx, node, op, body)
	}
	if err != nil || out == nil {
		return err
	}
	return json.Unmarshal(answer, out)
}

// unreachable is the answer where a node that alone can answer can't be asked. Its own refusals stay what they are.
func unreachable(node string, err error) error {
	var refused *rpc.Error
	if err == nil || errors.As(err, &refused) {
		return err
	}
	return &statusError{http.StatusServiceUnavailable, admin.Error{Condition: "posthouse:unavailable", Message: fmt.Sprintf("node %s can't be asked now: %v", node, err)}}
}

// handle takes a question of another node's (peer.Handler).
func (q *questions) handle(_, op string, body []byte, reply func([]byte, error)) {
	q.mu.Lock()
	taken := !q.closed && q.open < maxQuestions
	if taken {
		q.open++
		q.wg.Add(1) // before Close waits
	}
	q.mu.Unlock()
	if !taken {
		reply(nil, &rpc.UnavailableError{Text: "the node stops, or is asked too much"})
		return
	}
	go func() {
		defer q.wg.Done()
		ctx, cancel := context.WithTimeout(q.ctx, nodeAnswersWithin)
		defer cancel()
		answer, err := q.answer(ctx, op, body)
		q.mu.Lock()
		q.open--
		q.mu.Unlock()
		reply(answer, err)
	}()
}

// answer answers for this node.
func (q *questions) answer(ctx context.Context, op string, body []byte) ([]byte, error) {
	var p pageQuestion
	var c connectionQuestion
	switch op {
	case opConnections, opLinks:
		if err := json.Unmarshal(body, &p); err != nil {
			return nil, rpc.Errorf(string(amqp.ErrCondInvalidField), "%s: %v", op, err)
		}
		p.Most = min(max(p.Most, 1), admin.MaxPageSize)
	default:
		if err := json.Unmarshal(body, &c); err != nil {
			return nil, rpc.Errorf(string(amqp.ErrCondInvalidField), "%s: %v", op, err)
		}
	}
	switch op {
	case opConnections:
		return json.Marshal(q.connections(&p))
	case opLinks:
		return json.Marshal(q.links(&p))
	case opConnection:
		return q.encode(q.node.router.Connection(c.Number))(c.Number)
	case opClose:
		return q.encode(q.node.router.CloseConnection(c.Number, c.Reason))(c.Number)
	case opTrace:
		return q.trace(ctx, &c)
	case opUntrace:
		q.traces.end(c.Trace)
		return nil, nil
	case opCluster:
		return json.Marshal(q.node.clusterView())
	case opTraffic:
		return json.Marshal(q.node.traffic())
	case opPing:
		return []byte("{}"), nil
	case opHops:
		return json.Marshal(q.hops(ctx, c.Nodes))
	case opNetwork:
		return q.view(ctx, c.URI)
	}
	return nil, rpc.Errorf(string(amqp.ErrCondNotImplemented), "node %s knows no question %q: it is of another version", q.node.cfg.Node, op)
}

func (q *questions) connections(p *pageQuestion) (out page) {
	infos, next := q.node.router.Connections(p.Selection, p.From.Connection, p.Most)
	for i := range infos {
		out.Connections = append(out.Connections, connectionView(q.node.cfg.Node, &infos[i]))
	}
	if next != 0 {
		out.Next = &router.LinkPlace{Connection: next}
	}
	return out
}

func (q *questions) links(p *pageQuestion) (out page) {
	infos, next, more := q.node.router.Links(p.Selection, p.Only, p.From, p.Most)
	for i := range infos {
		out.Links = append(out.Links, linkView(q.node.cfg.Node, &infos[i]))
	}
	if more {
		out.Next = &next
	}
	return out
}

// encode gives the answer about one connection, if there is one.
func (q *questions) encode(i router.ConnectionInfo, there bool) func(number uint64) ([]byte, error) {
	return func(number uint64) ([]byte, error) {
		if !there {
			return nil, q.noConnection(number)
		}
		return json.Marshal(connectionView(q.node.cfg.Node, &i))
	}
}

func (q *questions) noConnection(number uint64) error {
	return rpc.Errorf(string(amqp.ErrCondNotFound), "there is no connection %s; `posthouse connection ls` lists all", connectionID(q.node.cfg.Node, number))
}

// trace begins a trace, or gives what has gone by since.
func (q *questions) trace(ctx context.Context, c *connectionQuestion) ([]byte, error) {
	if c.Trace != 0 {
		batch, there := q.traces.next(ctx, c.Trace)
		if !there {
			return nil, rpc.Errorf(string(amqp.ErrCondNotFound), "the trace has ended: nobody asked for it")
		}
		return json.Marshal(batch)
	}
	id, err := q.traces.begin(func() (*endpoint.Trace, error) { return q.node.router.TraceConnection(c.Number, c.Payload) })
	switch err {
	case nil:
		q.node.log.Info("an operator traces a connection", "connection", connectionID(q.node.cfg.Node, c.Number), "payload", c.Payload)
		return json.Marshal(traceBatch{Trace: id})
	case endpoint.ErrClosed:
		return nil, q.noConnection(c.Number)
	}
	return nil, rpc.Errorf(string(amqp.ErrCondResourceLimitExceeded), "node %s has as many traces as it takes: %d, and %d of one connection; end another", q.node.cfg.Node, maxTraces, endpoint.MaxTraces)
}
