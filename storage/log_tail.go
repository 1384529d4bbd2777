package storage

import (
	"cmp"
	"encoding/binary"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// tailWatermark identifies the last synced entry of a log's unsealed segment, which is the file that is being appended to.
//
// Open detects lost entries by comparing the log with the watermark file, which records how far each log was synced. But that
// file lags by about Config.WatermarkInterval, 100 ms by default, and entries are acknowledged sooner. The tail watermark covers
// these newest entries.
//
// Append writes the tail watermark after syncing the segment and before returning, but never syncs the tail watermark, because a
// second sync would double the latency of an append. So the tail watermark is exact after the process is killed, but may be
// stale, torn or missing after a power loss. A truncation need not lower the tail watermark, because a truncation seals the
// segment, and the tail watermark of a sealed segment is ignored.
type tailWatermark struct {
	segment     uint64
	index, term uint64
}

func (t tailWatermark) encode(at checksumSeed) []byte {
	b := make([]byte, 0, 4*8)
	for _, n := range []uint64{t.segment, t.index, t.term} {
		b = binary.BigEndian.AppendUint64(b, n)
	}
	return at.seal(b)
}

// raiseToTail returns the later of the watermark m and the log's tail watermark. A tail watermark that is unreadable or belongs
// to a sealed segment is ignored.
func (l *Log) raiseToTail(m watermark) watermark {
	path := l.path(disk.Tail)
	b, err := readFile(l.s.fs, path)
	if isNotExist(err) || (err == nil && len(b) == 0) { // nothing was appended, or a power loss undid the write
		return m
	}
	if err == nil {
		b, err = l.checksumSeed(0).unseal(b)
	}
	r := reader{b: b}
	t := tailWatermark{segment: r.uint64(), index: r.uint64(), term: r.uint64()}
	if err = cmp.Or(err, r.err); err != nil {
		l.s.cfg.Logger.Warn("cannot read the tail watermark; damage to the log's last entries would go undetected",
			"group", l.group, "path", path, errAttr(err))
		return m
	}
	if m.exceeds(t.index, t.term) {
		return m // the tail watermark is never synced, so it can be older than m
	}
	// Use t only while its segment is still being appended to. After the segment was sealed, a truncation may have legitimately
	// removed the entry that t names.
	g := l.list.unsealed()
	stillUnsealed := g != nil && g.number == t.segment
	// A segment is added to the log's segmentList before its first append. So if t names a segment newer than any that the list
	// has had, the list was lost. Raising m makes Open report the loss.
	listLost := t.segment > l.list.created
	if stillUnsealed || listLost {
		m.index = t.index
		m.term = t.term
	}
	return m
}
