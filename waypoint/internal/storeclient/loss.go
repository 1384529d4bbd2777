package storeclient

import (
	"context"
	"errors"
	"io/fs"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// lossTracker counts the publishes that a partitioned router delivers to connected subscribers without storing them. A durable
// subscription that was created during the partition is unknown to the router, and misses these messages. After the partition,
// the tracker reports the counts to meta, the Raft group that records the subscriptions. The affected subscribers then get a gap,
// which is a notice of lost messages.
//
// The loss must be reported even after a crash, so the tracker keeps a file. But a write for each message would make these
// unstored (direct) messages wait for the disk. The tracker therefore writes the file only once for each address, before the
// first message to that address is delivered: 10,000 messages to 3 addresses cause at most 3 writes during the partition. After a
// crash, the next process finds the file and reports the counts as incomplete, which subscribers see as a gap of unknown size.
// The file is removed when meta has committed every report.
type lossTracker struct {
	cfg    *Config
	file   *stateFile
	onSave func() // called after each write of the file, so that waiting publishes are tried again
	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu struct {
		sync.Mutex
		period    *lossPeriod             // nil unless the router is partitioned
		reports   []*pb.ReportLossRequest // not committed yet, oldest first
		reporting bool                    // a goroutine is sending reports
		// Each call of saveLocked schedules an update of the file, and numbers that update with a version. requested is the
		// newest version. pass compares an address's version with written to learn whether the address still waits for its write.
		requested uint64
		written   uint64 // version of the newest update whose write was attempted
		total     uint64 // publishes counted by this process
	}
}

// lossPeriod holds the counts for a single partition.
type lossPeriod struct {
	report *pb.ReportLossRequest // the report's fixed fields; lossPeriod.snapshot adds the counts
	counts map[string]*lossCount // by address; the key "" counts all addresses beyond Config.MaxLossAddresses
}

type lossCount struct {
	messages uint64
	version  uint64    // version of the first file update that includes the address
	since    time.Time // when that update was requested
}

const (
	// lossFile is the name of the tracker's file in the data directory.
	lossFile = "partition-loss"
	// lossFileTimeout is the longest that a publish waits for the file to be written, because direct messages must flow even if
	// the disk hangs.
	lossFileTimeout = time.Second
	// maxReports bounds the reports that wait for meta. Further reports are merged into the last report.
	maxReports = 16
)

// newLossTracker returns a tracker, which starts to send the reports that an earlier process left behind.
func newLossTracker(cfg *Config, onSave func()) *lossTracker {
	t := &lossTracker{cfg: cfg, file: newStateFile(cfg.Dir, lossFile, cfg.Logger), onSave: onSave}
	t.ctx, t.cancel = context.WithCancel(context.Background())
	var found []*pb.ReportLossRequest
	if err := t.file.load(&found); err != nil && !errors.Is(err, fs.ErrNotExist) {
		t.cfg.Logger.Error("cannot read the record of an earlier partition; all subscriptions get a gap of unknown size",
			"path", t.file.path, "error", err)
		found = []*pb.ReportLossRequest{{Router: cfg.Router, Other: 1, Incomplete: true}}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, r := range found {
		// Meta recognizes a repeated report by Period, the partition's number within one run (incarnation) of the router. But
		// meta accepts such a number only from a run that it knows, and may not know the earlier run that wrote the file. So send
		// Period 0, for which meta skips that check.
		r.Period = 0
		t.enqueueLocked(r)
	}
	return t
}

// begin starts a lossPeriod, unless a period is already in progress. period numbers the partition within this run of the router,
// epoch is the newest epoch of the address table that the router knows, and from is when the partition began. An edge passes 0
// for period and epoch.
func (t *lossTracker) begin(period, epoch uint64, from time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.period != nil {
		return
	}
	r := &pb.ReportLossRequest{Router: t.cfg.Router, Incarnation: t.cfg.Incarnation, Period: period, Epoch: epoch, From: from.UnixMilli()}
	t.mu.period = &lossPeriod{report: r, counts: map[string]*lossCount{}}
}

// pass counts a publish to address, and reports whether the publish may be delivered without being stored. It returns false, and
// counts nothing, if no period is in progress, or while the write that adds the address to the file is pending. Publishes wait
// for that write for at most lossFileTimeout.
func (t *lossTracker) pass(address string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	p := t.mu.period
	if p == nil {
		return false
	}
	if p.counts[address] == nil && len(p.counts) >= t.cfg.MaxLossAddresses {
		address = ""
	}
	c := p.counts[address]
	if c == nil {
		c = &lossCount{version: t.saveLocked(), since: time.Now()}
		p.counts[address] = c
	}
	if c.version > t.mu.written && t.file.path != "" && time.Since(c.since) < lossFileTimeout {
		return false
	}
	c.messages++
	t.mu.total++
	return true
}

// end ends the current period, if any, and sends the period's report.
func (t *lossTracker) end() {
	t.mu.Lock()
	defer t.mu.Unlock()
	p := t.mu.period
	if p == nil {
		return
	}
	t.mu.period = nil
	t.enqueueLocked(p.snapshot(false))
	if len(p.counts) > 0 {
		t.saveLocked()
	}
}

// snapshot returns the period's report. An incomplete report is the form that is written to the file during the period. In that
// form, every address has a count of at least 1, because the address's first message is counted only after the write.
func (p *lossPeriod) snapshot(incomplete bool) *pb.ReportLossRequest {
	r := proto.CloneOf(p.report)
	r.Until = time.Now().UnixMilli()
	r.Incomplete = incomplete
	for _, address := range slices.Sorted(maps.Keys(p.counts)) {
		n := p.counts[address].messages
		if incomplete {
			n = max(n, 1)
		}
		if address == "" {
			r.Other = n
		} else if n > 0 {
			r.Counts = append(r.Counts, &pb.AddressCount{Address: address, Messages: n})
		}
	}
	return r
}

func isEmpty(r *pb.ReportLossRequest) bool { return len(r.Counts) == 0 && r.Other == 0 }

// saveLocked schedules a write of the file, and returns the version of that update.
func (t *lossTracker) saveLocked() uint64 {
	t.mu.requested++
	version := t.mu.requested
	t.file.update(t.unreported, func(error) {
		// Publishes proceed even after a failed write. The stateFile logs the error and retries.
		t.mu.Lock()
		t.mu.written = version
		t.mu.Unlock()
		t.onSave()
	})
	return version
}

// unreported returns the content for the file: the non-empty reports that meta has not committed, or nil if there are none.
func (t *lossTracker) unreported() any {
	t.mu.Lock()
	defer t.mu.Unlock()
	all := slices.Clone(t.mu.reports)
	if p := t.mu.period; p != nil {
		all = append(all, p.snapshot(true))
	}
	if all = slices.DeleteFunc(all, isEmpty); len(all) == 0 {
		return nil
	}
	return all
}

func (t *lossTracker) enqueueLocked(r *pb.ReportLossRequest) {
	if n := len(t.mu.reports); n >= maxReports {
		t.mu.reports[n-1] = merge(t.mu.reports[n-1], r) // not into the oldest report, which sendReports may be sending
	} else {
		t.mu.reports = append(t.mu.reports, r)
	}
	if !t.mu.reporting && t.ctx.Err() == nil {
		t.mu.reporting = true
		t.wg.Go(t.sendReports)
	}
}

// merge returns a single report that covers report a and the later report b.
func merge(a, b *pb.ReportLossRequest) *pb.ReportLossRequest {
	out := proto.CloneOf(b)
	out.From = a.From
	out.Epoch = min(a.Epoch, b.Epoch)
	out.Other = a.Other + b.Other
	out.Incomplete = a.Incomplete || b.Incomplete
	counts := map[string]uint64{}
	for _, c := range slices.Concat(a.Counts, b.Counts) {
		counts[c.Address] += c.Messages
	}
	out.Counts = nil
	for _, address := range slices.Sorted(maps.Keys(counts)) {
		out.Counts = append(out.Counts, &pb.AddressCount{Address: address, Messages: counts[address]})
	}
	return out
}

// sendReports sends the reports in order until none is left or the tracker is closed.
func (t *lossTracker) sendReports() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for len(t.mu.reports) > 0 && t.ctx.Err() == nil {
		r := t.mu.reports[0]
		t.mu.Unlock()
		sent := t.send(r)
		t.mu.Lock()
		if !sent {
			break
		}
		t.mu.reports = t.mu.reports[1:]
		if !isEmpty(r) {
			t.saveLocked()
		}
	}
	t.mu.reporting = false
}

// maxReportBytes bounds the size of a report's addresses, so that the report fits in one request.
const maxReportBytes = 128 << 10

// send retries until meta has committed or refused the report. It returns false if the node stops first.
func (t *lossTracker) send(report *pb.ReportLossRequest) bool {
	r := proto.CloneOf(report)
	r.Counts = nil
	size := 0
	for _, c := range report.Counts {
		if size += len(c.Address) + 32; size <= maxReportBytes {
			r.Counts = append(r.Counts, c)
		} else {
			r.Other += c.Messages
		}
	}
	_, err := t.cfg.Hub.CallLeader(t.ctx, rpc.MetaGroup, r)
	if _, ok := errors.AsType[*rpc.Error](err); ok {
		t.cfg.Logger.Error("meta refused a partition report", "period", r.Period, "error", err)
		return true
	}
	return err == nil
}

// total returns the number of publishes that this process has counted.
func (t *lossTracker) total() uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.mu.total
}

// close stops reporting. It ends the current period, if any, and persists the period's exact counts, which the next process
// reports.
func (t *lossTracker) close() {
	t.mu.Lock()
	t.cancel()
	t.mu.Unlock()
	t.end()
	t.wg.Wait()
	t.file.close()
}
