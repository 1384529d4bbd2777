package inspect

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	// maxCloseReason bounds the reason that an operator gives for closing a connection, in bytes. The reason is sent in the close
	// frame, which must fit the smallest frame size that a client may choose.
	maxCloseReason = 256
	// maxClientString bounds each client-chosen string in a response, in bytes. Such a string could otherwise be as long as a
	// frame.
	maxClientString = 1024
)

// pageQuery asks one node for a page of its connections (opConnections) or links (opLinks).
type pageQuery struct {
	Filter     router.Filter
	From       router.LinkPosition // opConnections uses only From.Connection
	Connection uint64              // if not 0, list only the links of this connection
	Limit      int
}

// page is the response to a pageQuery.
type page[T any] struct {
	Items []T
	Next  *router.LinkPosition // nil on the node's last page
}

// Connections returns a page of the connections of all nodes.
func (s *Service) Connections(ctx context.Context, req admin.ListConnectionsRequest) (out admin.Connections, err error) {
	out.Connections, out.Next, out.Unreachable, err = listAll[admin.Connection](ctx, s, opConnections, req, pageQuery{})
	return out, err
}

// Links returns a page of the links of all nodes.
func (s *Service) Links(ctx context.Context, req admin.ListLinksRequest) (out admin.Links, err error) {
	var conn admin.ConnectionRef
	if req.Connection != "" {
		if conn, err = admin.ParseConnectionID(req.Connection); err != nil {
			return out, err
		}
		req.Node = conn.Node
	}
	q := pageQuery{Connection: conn.Number, Filter: router.Filter{Subscription: req.Subscription}}
	out.Links, out.Next, out.Unreachable, err = listAll[admin.Link](ctx, s, opLinks, req.ListConnectionsRequest, q)
	return out, err
}

// listAll fills a page by querying the nodes in name order. It also returns a token for the next page. The token holds a node
// name and a position, so any node can continue the listing. q holds the filters that apply only to links.
func listAll[T any](ctx context.Context, s *Service, op string, req admin.ListConnectionsRequest, q pageQuery) (
	items []T, next string, unreachable []admin.Unreachable, err error) {
	q.Filter.User, q.Filter.Address = req.User, model.CanonicalList(req.Address)
	if req.Stalled {
		q.Filter.StalledFor = admin.MinStall
	}
	q.Limit = cmp.Or(req.Limit, admin.MaxPageSize)
	nodes := s.allNodes()
	if req.Node != "" {
		if err := s.checkNode(req.Node); err != nil {
			return nil, "", nil, err
		}
		nodes = []string{req.Node}
	}
	if req.After != "" {
		node, from, ok := parsePageToken(req.After)
		i := slices.Index(nodes, node)
		if !ok || i < 0 {
			return nil, "", nil, admin.Errorf(admin.ErrInvalid, "after: %q is not the next value of a page", req.After)
		}
		nodes = nodes[i:]
		q.From = from
	}
	items = []T{}
	for _, node := range nodes {
		if q.Limit == 0 {
			return items, pageToken(node, router.LinkPosition{}), unreachable, nil
		}
		p, err := call[page[T]](ctx, s, node, op, q)
		if err != nil {
			unreachable = append(unreachable, admin.Unreachable{Node: node, Error: err.Error()})
		}
		items = append(items, p.Items...)
		if p.Next != nil {
			return items, pageToken(node, *p.Next), unreachable, nil
		}
		q.Limit -= len(p.Items)
		q.From = router.LinkPosition{}
	}
	return items, "", unreachable, nil
}

func pageToken(node string, p router.LinkPosition) string {
	return fmt.Sprintf("%s/%d/%d/%d", node, p.Connection, p.Channel, p.Handle)
}

func parsePageToken(token string) (node string, p router.LinkPosition, ok bool) {
	parts := strings.Split(token, "/")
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

func (s *Service) checkNode(name string) error {
	if nodes := s.allNodes(); !slices.Contains(nodes, name) {
		return admin.Errorf(admin.ErrNotFound, "node %q not found; the nodes are %s", name, strings.Join(nodes, ", "))
	}
	return nil
}

func (q *pageQuery) limit() int { return min(max(q.Limit, 1), admin.MaxPageSize) }

func (s *Service) localConnections(_ context.Context, q pageQuery) (p page[admin.Connection], err error) {
	infos, next := s.router.Connections(q.Filter, q.From.Connection, q.limit())
	for i := range infos {
		p.Items = append(p.Items, s.connectionView(&infos[i]))
	}
	if next != 0 {
		p.Next = &router.LinkPosition{Connection: next}
	}
	return p, nil
}

func (s *Service) localLinks(_ context.Context, q pageQuery) (p page[admin.Link], err error) {
	infos, next, more := s.router.Links(q.Filter, q.Connection, q.From, q.limit())
	for i := range infos {
		p.Items = append(p.Items, s.linkView(&infos[i]))
	}
	if more {
		p.Next = &next
	}
	return p, nil
}

// Connection returns one connection.
func (s *Service) Connection(ctx context.Context, ref admin.ConnectionRef) (admin.Connection, error) {
	if err := s.checkNode(ref.Node); err != nil {
		return admin.Connection{}, err
	}
	return call[admin.Connection](ctx, s, ref.Node, opConnection, ref.Number)
}

func (s *Service) localConnection(_ context.Context, number uint64) (admin.Connection, error) {
	info, ok := s.router.Connection(number)
	if !ok {
		return admin.Connection{}, s.connectionNotFound(number)
	}
	return s.connectionView(&info), nil
}

type closeQuery struct {
	Number uint64
	Reason string
}

// CloseConnection closes a connection and returns the connection's last state.
func (s *Service) CloseConnection(ctx context.Context, req admin.CloseConnectionRequest) (c admin.Connection, err error) {
	if err := s.checkNode(req.Node); err != nil {
		return c, err
	}
	if len(req.Reason) > maxCloseReason || !utf8.ValidString(req.Reason) {
		return c, admin.Errorf(admin.ErrInvalid, "reason: must be valid UTF-8 of at most %d bytes", maxCloseReason)
	}
	return call[admin.Connection](ctx, s, req.Node, opClose, closeQuery{req.Number, cmp.Or(req.Reason, "closed by an operator")})
}

func (s *Service) closeLocalConnection(_ context.Context, q closeQuery) (admin.Connection, error) {
	info, ok := s.router.CloseConnection(q.Number, q.Reason)
	if !ok {
		return admin.Connection{}, s.connectionNotFound(q.Number)
	}
	return s.connectionView(&info), nil
}

// Subscriber returns the client that is attached to sub, or nil if the client cannot be found. It implements waypoint.NodeView.
func (s *Service) Subscriber(ctx context.Context, sub *admin.Subscription) *admin.ClientInfo {
	q := pageQuery{Filter: router.Filter{User: sub.Owner, Address: sub.Address, Subscription: sub.Name}, Limit: admin.MaxPageSize}
	for {
		p, err := call[page[admin.Link]](ctx, s, sub.AttachedNode, opLinks, q)
		for _, l := range p.Items {
			if l.Role == admin.Subscriber && l.Subscription == sub.Name {
				return s.clientOf(ctx, &l)
			}
		}
		if err != nil || p.Next == nil {
			return nil
		}
		q.From = *p.Next
	}
}

func (s *Service) clientOf(ctx context.Context, l *admin.Link) *admin.ClientInfo {
	ref, err := admin.ParseConnectionID(l.Connection)
	if err != nil {
		return nil
	}
	c, err := call[admin.Connection](ctx, s, ref.Node, opConnection, ref.Number)
	if err != nil {
		return nil
	}
	client := &admin.ClientInfo{Connection: c.ID, ContainerID: c.ContainerID, User: c.User, Remote: c.Remote}
	if l.Stalled != nil {
		client.Stalled = l.Stalled.Reason
	}
	return client
}

func (s *Service) connectionID(number uint64) string {
	return admin.ConnectionRef{Node: s.name, Number: number}.ID()
}

func (s *Service) connectionNotFound(number uint64) error {
	return admin.Errorf(admin.ErrNotFound, "connection %s not found; see `posthouse connection ls`", s.connectionID(number))
}

func (s *Service) connectionView(i *router.ConnectionInfo) admin.Connection {
	x := &i.Stats
	c := admin.Connection{
		ID: s.connectionID(i.Number), Node: s.name, User: i.User, ContainerID: truncate(i.ContainerID), Product: truncate(i.Product),
		Remote: i.Remote, TLS: i.TLS, SASL: i.Mechanism, Credential: i.Credential, Since: i.Since.UTC(), Sessions: x.Sessions, Links: x.Links,
		In:     admin.Traffic{Frames: x.FramesIn, Bytes: x.BytesIn, Deliveries: x.DeliveriesIn, Unsettled: x.UnsettledIn},
		Out:    admin.Traffic{Frames: x.FramesOut, Bytes: x.BytesOut, Deliveries: x.DeliveriesOut, Unsettled: x.UnsettledOut},
		Queued: x.Queued, QueuedBytes: x.QueuedBytes,
	}
	if i.IdleTimeout > 0 {
		c.IdleTimeout = model.FormatDuration(i.IdleTimeout)
	}
	if i.PeerIdleTimeout > 0 {
		c.ClientIdleTimeout = model.FormatDuration(i.PeerIdleTimeout)
	}
	return c
}

var (
	sndSettleModes = [...]string{amqp.SenderUnsettled: "unsettled", amqp.SenderSettled: "settled", amqp.SenderMixed: "mixed"}
	rcvSettleModes = [...]string{amqp.ReceiverFirst: "first", amqp.ReceiverSecond: "second"}
)

func (s *Service) linkView(i *router.LinkInfo) admin.Link {
	l := admin.Link{
		Connection: s.connectionID(i.Connection), Session: i.Channel, Handle: i.Handle, Name: truncate(i.Name), User: i.User,
		Role: admin.Subscriber, Address: truncate(i.Address), Subscription: truncate(i.Subscription),
		ContainerID: truncate(i.ContainerID), Attaching: i.Pending, Since: i.Since.UTC(),
		SndSettleMode: sndSettleModes[min(i.SndSettleMode, amqp.SenderMixed)],
		RcvSettleMode: rcvSettleModes[min(i.RcvSettleMode, amqp.ReceiverSecond)],
		Credit:        i.Credit, Withheld: i.Withheld, Window: i.Window, Queued: i.Queued, Waiting: i.Waiting, Backlog: i.Backlog,
		Available: i.Available, Unsettled: i.Unsettled, Deliveries: i.Deliveries, Dropped: i.Dropped,
	}
	if i.Publisher() {
		l.Role = admin.Publisher
	}
	if i.Stalled != (router.Stall{}) {
		l.Stalled = &admin.LinkStall{Since: i.Stalled.Since.UTC().Truncate(time.Millisecond), Reason: i.Stalled.Reason}
	}
	return l
}

// temporaryName matches a temporary address, which ends in a random part. The capture group is the part that truncate keeps:
// everything up to the sixth random character.
var temporaryName = regexp.MustCompile(`(_temp/[^/]+/[a-z2-7]{6})[a-z2-7]+`)

// truncate shortens a client's text to maxClientString bytes. It also hides the end of each temporary address in the text,
// because any user who knows the full address may send to that address.
func truncate(s string) string {
	s = temporaryName.ReplaceAllString(s, "$1...")
	if len(s) <= maxClientString {
		return s
	}
	return strings.ToValidUTF8(s[:maxClientString], "") + "..."
}
