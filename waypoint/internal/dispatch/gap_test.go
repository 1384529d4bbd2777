package dispatch

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// gapFixture is a cursor whose unacknowledged drops are all merged into one range.
type gapFixture struct {
	*testing.T
	cursor shard.Cursor
	GapReports
}

func (f *gapFixture) drop(n uint64, cause model.Cause) {
	gap := &f.cursor.Gap
	gap.Version += n
	gap.Total += n
	gap.Messages += n
	gap.Causes[cause] += n
	gap.Ranges = []model.GapRange{{Version: gap.Version, Messages: gap.Messages, Cause: model.CauseMaxAge}}
	f.cursor.GapTotalByCause[cause] += n
	f.Update(gap)
}

// wantReport sends a delivery, and returns its ticket.
func (f *gapFixture) wantReport(want string) *uint64 {
	f.Helper()
	got := "nothing"
	r, ticket := f.Send(func() (shard.Cursor, bool) { return f.cursor, true })
	if r != nil {
		got = fmt.Sprintf("%d of %d, %d max-age", r.Messages, r.Total, r.Causes[model.CauseMaxAge])
	}
	if got != want {
		f.Fatalf("the delivery reports %s, want %s", got, want)
	}
	return &ticket
}

func (f *gapFixture) wantAck(want uint64) {
	f.Helper()
	var got uint64
	if f.HasAck() {
		got = f.TakeAck()
	}
	if got != want {
		f.Fatalf("the gap is acknowledged through %d, want %d", got, want)
	}
}

func TestG06ReportsDoNotOverlap(t *testing.T) {
	f := &gapFixture{T: t}
	f.drop(10, model.CauseExpired)
	first := f.wantReport("10 of 10, 0 max-age")
	f.wantReport("nothing")
	f.drop(20, model.CauseMaxAge)
	second := f.wantReport("20 of 30, 20 max-age")
	f.Accepted(first)
	f.wantAck(10)
	f.Accepted(second)
	f.wantAck(30)
	f.wantReport("nothing")
}

// Another link's acknowledgement must not swallow a report that its own link never saw.
func TestG06ReturnedReportOutlivesLaterAcknowledgement(t *testing.T) {
	f := &gapFixture{T: t}
	f.drop(10, model.CauseMaxAge)
	lost := f.wantReport("10 of 10, 10 max-age")
	f.drop(5, model.CauseMaxAge)
	f.Accepted(f.wantReport("5 of 15, 5 max-age"))
	f.wantAck(0)
	f.Returned(lost)
	f.Accepted(f.wantReport("10 of 10, 10 max-age"))
	f.wantAck(15)
}

func TestG06NewLeaderAdoptsReports(t *testing.T) {
	f := &gapFixture{T: t}
	f.drop(20, model.CauseMaxAge)
	held := f.Adopt(10, 15)
	if f.Adopt(12, 18) != 0 || f.Adopt(0, 0) != 0 || f.Adopt(20, 99) != 0 {
		t.Error("an overlapping, empty or future report is adopted")
	}
	f.Accepted(&held)
	f.wantAck(0)
	f.Accepted(f.wantReport("10 of 10, 10 max-age")) // it was lost in transit
	f.wantAck(15)
	f.wantReport("5 of 20, 5 max-age")
}

func TestG06OneDeliveryAtATimeReportsAGapOfUnknownSize(t *testing.T) {
	f := &gapFixture{T: t}
	f.cursor.Gap = model.Gap{Version: 1, UnknownCause: model.CauseUpstream, UnknownVersion: 1}
	f.Update(&f.cursor.Gap)
	wantCause := func(want model.Cause) *uint64 {
		t.Helper()
		r, ticket := f.Send(func() (shard.Cursor, bool) { return f.cursor, true })
		if r == nil || r.UnknownCause != want {
			t.Fatalf("the delivery reports %+v, want the unknown cause %d", r, want)
		}
		return &ticket
	}
	first := wantCause(model.CauseUpstream)
	f.drop(5, model.CauseMaxAge)
	wantCause(0)
	f.Returned(first)
	wantCause(model.CauseUpstream)
}
