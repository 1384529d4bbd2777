package wire

import (
	"bytes"
	"encoding/binary"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// A gap report tells a subscriber that its subscription has dropped messages, and arrives with a delivered message. A client of
// an edge router must not get the same report twice when the edge fails over to another interior router, which leaves the
// client's link attached. An edge does not parse stored messages, so the edge learns about the reports from delivery tags:
//
//  1. The interior router puts a report's store.GapMark, which says what drops the report covers, into the delivery tag.
//  2. The edge collects the marks.
//  3. After a failover, the edge passes the marks to the new interior router in PropEdgeGaps.

// gapTagPrefix begins the tag of a delivery with a gap report. The prefix alone is longer than the ordinary tags that package
// endpoint assigns, so no ordinary tag can begin with it.
const gapTagPrefix = "gap:."

// GapTag returns the delivery tag for a gap report, or nil in the unlikely case that the tag would exceed amqp.MaxTagSize.
func GapTag(m store.GapMark) []byte {
	tag := appendGapMark([]byte(gapTagPrefix), m)
	if len(tag) > amqp.MaxTagSize {
		return nil
	}
	return tag
}

// ParseGapTag is the inverse of GapTag. It returns false for any other tag.
func ParseGapTag(tag []byte) (m store.GapMark, ok bool) {
	rest, ok := bytes.CutPrefix(tag, []byte(gapTagPrefix))
	if !ok {
		return m, false
	}
	m, _, ok = cutGapMark(rest)
	return m, ok
}

// EncodeReportedGaps returns the value of PropEdgeGaps.
func EncodeReportedGaps(r *store.ReportedGaps) []byte {
	b := appendGapMark(nil, store.GapMark{Subscription: r.Subscription, Partitioned: r.Partitioned})
	for _, span := range r.Spans {
		b = appendGapMark(b, store.GapMark{Subscription: r.Subscription, GapSpan: span})
	}
	return b
}

// DecodeReportedGaps is the inverse of EncodeReportedGaps. It stops at malformed input.
func DecodeReportedGaps(b []byte) (r store.ReportedGaps) {
	for {
		m, rest, ok := cutGapMark(b)
		if !ok {
			return r
		}
		r.Add(m)
		b = rest
	}
}

func appendGapMark(b []byte, m store.GapMark) []byte {
	for _, n := range [...]uint64{m.Subscription, m.After, m.Through - m.After, m.Partitioned} {
		b = binary.AppendUvarint(b, n)
	}
	return b
}

func cutGapMark(b []byte) (m store.GapMark, rest []byte, ok bool) {
	for _, field := range [...]*uint64{&m.Subscription, &m.After, &m.Through, &m.Partitioned} {
		n, size := binary.Uvarint(b)
		if size <= 0 {
			return m, nil, false
		}
		*field = n
		b = b[size:]
	}
	m.Through += m.After
	return m, b, true
}
