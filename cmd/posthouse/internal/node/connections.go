package node

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func (a *adminServer) handleConnections(mux *http.ServeMux, handle func(pattern string, f func(r *http.Request) (any, error))) {
	one := admin.PathConnections + "/{node}/{number}"
	handle("GET "+admin.PathConnections, a.listConnections)
	handle("GET "+one, func(r *http.Request) (any, error) { return a.oneConnection(r, opConnection) })
	handle("DELETE "+one, func(r *http.Request) (any, error) { return a.oneConnection(r, opClose) })
	handle("GET "+admin.PathLinks, a.listLinks)
	mux.HandleFunc("GET "+one+"/trace", a.trace)
}

func (a *adminServer) listConnections(r *http.Request) (any, error) {
	out := admin.Connections{Connections: []admin.Connection{}}
	err := a.turnPages(r, opConnections, func(p *page) int {
		out.Connections = append(out.Connections, p.Connections...)
		return len(p.Connections)
	}, &out.Next, &out.Unreachable)
	return out, err
}

func (a *adminServer) listLinks(r *http.Request) (any, error) {
	out := admin.Links{Links: []admin.Link{}}
	err := a.turnPages(r, opLinks, func(p *page) int {
		out.Links = append(out.Links, p.Links...)
		return len(p.Links)
	}, &out.Next, &out.Unreachable)
	return out, err
}

// turnPages asks one node after the other, in the order of their names, until there is as much as was asked for. The place to go on from
// names the node, so any node can go on.
func (a *adminServer) turnPages(r *http.Request, op string, add func(*page) int, next *string, missing *[]admin.Unreachable) error {
	nodes, question, err := a.pageQuestion(r)
	if err != nil {
		return err
	}
	for _, node := range nodes {
		if question.Most == 0 {
			*next = placeText(node, router.LinkPlace{})
			return nil
		}
		var p page
		if err := a.node.questions.ask(r.Context(), node, op, question, &p); err != nil {
			*missing = append(*missing, admin.Unreachable{Node: node, Error: err.Error()})
		}
		question.Most -= add(&p)
		if p.Next != nil {
			*next = placeText(node, *p.Next)
			return nil
		}
		question.From = router.LinkPlace{}
	}
	return nil
}

// pageQuestion reads which page is asked for, and which nodes have a part in it.
func (a *adminServer) pageQuestion(r *http.Request) (nodes []string, p *pageQuestion, err error) {
	query := r.URL.Query()
	p = &pageQuestion{Selection: router.Selection{User: query.Get("user"), Address: amqp.CanonicalAddress(query.Get("address"))}, Most: admin.MaxPageSize}
	if text := query.Get("limit"); text != "" {
		if p.Most, err = strconv.Atoi(text); err != nil || p.Most < 1 || p.Most > admin.MaxPageSize {
			return nil, nil, badRequest("limit: %q is no number from 1 to %d", text, admin.MaxPageSize)
		}
	}
	nodes = a.node.questions.nodes()
	only := query.Get("node")
	if id := query.Get("connection"); id != "" {
		if only, p.Only, err = parseConnectionID(id); err != nil {
			return nil, nil, err
		}
	}
	if only != "" {
		if !slices.Contains(nodes, only) {
			return nil, nil, a.noNode(only)
		}
		nodes = []string{only}
	}
	if after := query.Get("after"); after != "" {
		node, from, ok := parsePlace(after)
		i := slices.Index(nodes, node)
		if !ok || i < 0 {
			return nil, nil, badRequest("after: %q is not what `next` of a page said", after)
		}
		nodes, p.From = nodes[i:], from
	}
	return nodes, p, nil
}

func (a *adminServer) noNode(name string) error {
	return &statusError{http.StatusNotFound, admin.Error{Condition: string(amqp.ErrCondNotFound), Message: fmt.Sprintf("there is no node %q; there are %s", name, strings.Join(a.node.questions.nodes(), ", "))}}
}

// placeText is a place as `next` and `after` have it.
func placeText(node string, p router.LinkPlace) string {
	return fmt.Sprintf("%s/%d/%d/%d", node, p.Connection, p.Channel, p.Handle)
}

func parsePlace(text string) (node string, p router.LinkPlace, ok bool) {
	parts := strings.Split(text, "/")
	if len(parts) < 4 {
		return "", p, false
	}
	numbers := parts[len(parts)-3:]
	connection, err1 := strconv.ParseUint(numbers[0], 10, 64)
	channel, err2 := strconv.ParseUint(numbers[1], 10, 16)
	handle, err3 := strconv.ParseUint(numbers[2], 10, 32)
	p.Connection, p.Channel, p.Handle = connection, uint16(channel), uint32(handle)
	return strings.Join(parts[:len(parts)-3], "/"), p, errors.Join(err1, err2, err3) == nil
}

func connectionID(node string, number uint64) string { return fmt.Sprintf("%s/%d", node, number) }

func parseConnectionID(id string) (node string, number uint64, err error) {
	i := strings.LastIndexByte(id, '/')
	if i > 0 {
		if number, err = strconv.ParseUint(id[i+1:], 10, 64); err == nil {
			return id[:i], number, nil
		}
	}
	return "", 0, badRequest("%q is no connection's id: that is NODE/NUMBER", id)
}

// connectionOf is the connection that a path names.
func (a *adminServer) connectionOf(r *http.Request) (node string, q connectionQuestion, err error) {
	node, q.Number, err = parseConnectionID(r.PathValue("node") + "/" + r.PathValue("number"))
	if err == nil && !slices.Contains(a.node.questions.nodes(), node) {
		err = a.noNode(node)
	}
	return node, q, err
}

// maxCloseReason bounds what an operator says: it must fit into a frame of any client's.
const maxCloseReason = 256

// oneConnection asks the node that has a connection.
func (a *adminServer) oneConnection(r *http.Request, op string) (any, error) {
	node, question, err := a.connectionOf(r)
	if err != nil {
		return nil, err
	}
	if op == opClose {
		question.Reason = r.URL.Query().Get("reason")
		switch {
		case question.Reason == "":
			question.Reason = "closed by an operator"
		case len(question.Reason) > maxCloseReason || !utf8.ValidString(question.Reason):
			return nil, badRequest("reason: it has %d bytes; at most %d of UTF-8 are told", len(question.Reason), maxCloseReason)
		}
	}
	var c admin.Connection
	if err := a.node.questions.ask(r.Context(), node, op, question, &c); err != nil {
		return nil, unreachable(node, err)
	}
	return c, nil
}

func connectionView(node string, i *router.ConnectionInfo) admin.Connection {
	s := &i.Stats
	c := admin.Connection{
		ID: connectionID(node, i.Number), Node: node, User: i.User, ContainerID: shown(i.ContainerID), Product: shown(i.Product), Remote: i.Remote,
		TLS: i.TLS, SASL: i.Mechanism, Since: i.Since.UTC(), Sessions: s.Sessions, Links: s.Links,
		In:     admin.Traffic{Frames: s.FramesIn, Bytes: s.BytesIn, Deliveries: s.DeliveriesIn, Unsettled: s.UnsettledIn},
		Out:    admin.Traffic{Frames: s.FramesOut, Bytes: s.BytesOut, Deliveries: s.DeliveriesOut, Unsettled: s.UnsettledOut},
		Queued: s.Queued, QueuedBytes: s.QueuedBytes,
	}
	if i.IdleTimeout > 0 {
		c.IdleTimeout = config.FormatDuration(i.IdleTimeout)
	}
	if i.PeerIdleTimeout > 0 {
		c.ClientIdleTimeout = config.FormatDuration(i.PeerIdleTimeout)
	}
	return c
}

func linkView(node string, i *router.LinkInfo) admin.Link {
	l := admin.Link{
		Connection: connectionID(node, i.Connection), Session: i.Channel, Handle: i.Handle, Name: shown(i.Name), User: i.User, Role: admin.Subscriber,
		Address: shown(i.Address), Subscription: shown(i.Subscription), Attaching: i.Pending, Since: i.Since.UTC(),
		SndSettleMode: sndModes[min(i.SndSettleMode, amqp.SenderMixed)], RcvSettleMode: rcvModes[min(i.RcvSettleMode, amqp.ReceiverSecond)],
		Credit: i.Credit, Withheld: i.Withheld, Window: i.Window, Queued: i.Queued, Waiting: i.Waiting, Backlog: i.Backlog, Available: i.Available,
		Unsettled: i.Unsettled, Deliveries: i.Deliveries, Dropped: i.Dropped,
	}
	if i.Publisher() {
		l.Role = admin.Publisher
	}
	if i.Stalled != (router.Stall{}) {
		l.Stalled = &admin.LinkStall{Since: i.Stalled.Since.UTC().Truncate(time.Millisecond), Reason: i.Stalled.Why}
	}
	return l
}

var (
	sndModes = [...]string{amqp.SenderUnsettled: "unsettled", amqp.SenderSettled: "settled", amqp.SenderMixed: "mixed"}
	rcvModes = [...]string{amqp.ReceiverFirst: "first", amqp.ReceiverSecond: "second"}
)

// mostShown bounds what is shown of a text that a client may make as long as its frames.
const mostShown = 1024

func shown(s string) string {
	if len(s) <= mostShown {
		return s
	}
	return strings.ToValidUTF8(s[:mostShown], "") + "..."
}
