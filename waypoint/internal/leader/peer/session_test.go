package peer

import (
	"log/slog"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// fakeConn records the calls that it gets.
type fakeConn struct{ calls []string }

func (c *fakeConn) Node() string     { return "n" }
func (c *fakeConn) Send(rpc.Message) { c.calls = append(c.calls, "send") }
func (c *fakeConn) Flush()           { c.calls = append(c.calls, "flush") }
func (c *fakeConn) Refuse(string)    { c.calls = append(c.calls, "refuse") }
func (c *fakeConn) Close(string)     { c.calls = append(c.calls, "close") }

func (c *fakeConn) want(t *testing.T, calls ...string) {
	t.Helper()
	if !slices.Equal(c.calls, calls) {
		t.Errorf("got the calls %v, want %v", c.calls, calls)
	}
}

const term = 5

func newTestTable() *Table {
	return NewTable(Config{Term: term, Guard: auth.NewGuard(auth.Config{}), Log: slog.New(slog.DiscardHandler)})
}

// connect adds a session of the router "r", whose client has seen seenTerm.
func connect(table *Table, incarnation, seenTerm uint64) (*Session, *fakeConn) {
	conn := new(fakeConn)
	onClose := func() { conn.calls = append(conn.calls, "onClose") }
	s := table.NewSession(conn, RouterID{Router: "r", Incarnation: incarnation}, onClose)
	table.Add(s, seenTerm)
	return s, conn
}

func TestRouterKeepsOnlyTheSessionOfItsNewestIncarnation(t *testing.T) {
	table := newTestTable()
	first, firstConn := connect(table, 1, term)
	second, _ := connect(table, 2, term)
	_, lateConn := connect(table, 1, term)
	first.Send(&pb.Welcome{})
	firstConn.want(t, "close", "onClose")
	lateConn.want(t, "close")
	if len(table.byRouter) != 1 || table.Find("r") != second {
		t.Error("the table does not have just the session of the second incarnation")
	}
}

func TestClientThatHasSeenALaterLeaderIsRefused(t *testing.T) {
	_, conn := connect(newTestTable(), 1, term+1)
	conn.want(t, "refuse")
}

func TestBroadcastsFollowTheWelcomeAndShareAFlush(t *testing.T) {
	table := newTestTable()
	s, conn := connect(table, 1, term)
	table.Broadcast(&pb.AddressStatus{})
	conn.want(t)
	s.SendWelcome(&pb.Welcome{})
	table.Broadcast(&pb.AddressStatus{})
	table.Flush()
	conn.want(t, "send", "send", "flush")
}
