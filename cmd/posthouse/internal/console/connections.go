package console

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// maxStalled bounds the stalled connections or links that are moved to the top of a list's first page. A link is stalled if it
// has work but makes no progress, and a connection is stalled if one of its links is.
const maxStalled = 100

// filter returns the filters and the page that the URL selects.
func (r *request) filter() admin.ListConnectionsRequest {
	return admin.ListConnectionsRequest{
		User: strings.TrimSpace(r.Query("user")), Address: strings.TrimSpace(r.Query("address")), Node: strings.TrimSpace(r.Query("node")),
		Stalled: r.Query("stalled") != "", After: r.Query("after"), Limit: pageSize,
	}
}

// Filtered reports whether the URL selects only some connections or links.
func (r *request) Filtered() bool { return r.filter() != admin.ListConnectionsRequest{Limit: pageSize} }

// stalledFilter returns the URL's filter, changed to select only stalled entries, starting from the beginning of the list.
func (r *request) stalledFilter() admin.ListConnectionsRequest {
	f := r.filter()
	f.Stalled = true
	f.After = ""
	f.Limit = maxStalled
	return f
}

// stalledFirst returns the rows to show for one page of a list. All stalled rows are shown at the top of the first page, so every
// page omits them from their normal positions.
func stalledFirst[Row any](r *request, stalled, page []Row, id func(Row) string) (rows []Row, isStalled map[string]bool) {
	isStalled = map[string]bool{}
	for _, row := range stalled {
		isStalled[id(row)] = true
	}
	if r.Query("after") == "" {
		rows = stalled
	}
	return append(rows, slices.DeleteFunc(page, func(row Row) bool { return isStalled[id(row)] })...), isStalled
}

// connectionList is the data of connections.html.
type connectionList struct {
	admin.Connections
	Stalled     map[string]bool // by connection ID
	MoreStalled bool
}

func loadConnections(r *request) (any, error) {
	var list connectionList
	var stalled admin.Connections
	var err, stalledErr error
	concurrently(
		func() { list.Connections, err = r.api.Connections(r.ctx, r.filter()) },
		func() { stalled, stalledErr = r.api.Connections(r.ctx, r.stalledFilter()) },
	)
	list.Connections.Connections, list.Stalled = stalledFirst(r, stalled.Connections, list.Connections.Connections,
		func(c admin.Connection) string { return c.ID })
	list.MoreStalled = stalled.Next != "" && len(stalled.Connections) == maxStalled
	return list, cmp.Or(err, stalledErr)
}

// linkList is the data of links.html and of the template "links".
type linkList struct {
	admin.Links
	MoreStalled bool
}

func loadLinks(r *request) (any, error) { return listLinks(r, "") }

// listLinks returns the links that the URL selects. If connection is not empty, only that connection's links are listed.
func listLinks(r *request, connection string) (list linkList, err error) {
	var stalled admin.Links
	var stalledErr error
	get := func(f admin.ListConnectionsRequest) (admin.Links, error) {
		return r.api.Links(r.ctx, admin.ListLinksRequest{ListConnectionsRequest: f, Connection: connection})
	}
	concurrently(func() { list.Links, err = get(r.filter()) }, func() { stalled, stalledErr = get(r.stalledFilter()) })
	stalled.Links = slices.DeleteFunc(stalled.Links, func(l admin.Link) bool { return l.Stalled == nil })
	slices.SortStableFunc(stalled.Links, func(a, b admin.Link) int { return a.Stalled.Since.Compare(b.Stalled.Since) })
	list.Links.Links, _ = stalledFirst(r, stalled.Links, list.Links.Links, func(l admin.Link) string {
		return fmt.Sprintf("%s/%d/%d", l.Connection, l.Session, l.Handle)
	})
	list.MoreStalled = stalled.Next != "" && len(stalled.Links) == maxStalled
	return list, cmp.Or(err, stalledErr)
}

// connectionPage is the data of connection.html.
type connectionPage struct {
	admin.Connection
	List linkList
}

func (r *request) connection() (ref admin.ConnectionRef, c admin.Connection, err error) {
	if ref, err = admin.ParseConnectionID(r.Query("id")); err == nil {
		c, err = r.api.Connection(r.ctx, ref)
	}
	return ref, c, err
}

func loadConnection(r *request) (any, error) {
	_, c, err := r.connection()
	if err != nil {
		return nil, err
	}
	r.Title = "Connection " + c.ID
	list, err := listLinks(r, c.ID)
	return connectionPage{c, list}, err
}

var connectionActions = map[string]action{"close": {preview: previewClose, run: closeConnection, next: "connections"}}

func previewClose(r *request) (*confirmation, error) {
	_, c, err := r.connection()
	return &confirmation{
		Question: fmt.Sprintf("Close connection %s of %s?", c.ID, cmp.Or(c.ContainerID, c.Remote)), Button: "Close connection",
		Effects: []string{
			"Detaches " + human.Plural(c.Links, "link") + ". Most clients then reconnect.",
			"Delivers its unacknowledged stored messages again.",
		},
		Destructive: true, Fields: url.Values{"since": {c.Since.String()}},
	}, err
}

func closeConnection(r *request) (string, error) {
	ref, c, err := r.connection()
	if err == nil && c.Since.String() != r.Form("since") {
		err = admin.Errorf(admin.ErrConflict, "node %s has restarted, and connection %s is now another client's", ref.Node, c.ID)
	}
	if err == nil {
		_, err = r.api.CloseConnection(r.ctx, admin.CloseConnectionRequest{ConnectionRef: ref})
	}
	return "Closed connection " + c.ID + ".", err
}
