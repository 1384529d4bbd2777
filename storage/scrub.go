package storage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"
	"golang.org/x/time/rate"

	"github.com/posthouse/posthouse/storage/internal/disk"
	"github.com/posthouse/posthouse/storage/tick"
)

// scrubBurst is the burst size of the scrub's rate limiter, in bytes.
const scrubBurst = 256 << 10

// scrubLoop verifies all log segments and Pebble tables at startup, and then once per Config.ScrubInterval. A file can go unread
// for weeks, so without a scrub, damage might be found only when no other replica is left.
func (s *Store) scrubLoop() {
	for pause := time.Duration(0); tick.Sleep(s.ctx, pause); pause = s.cfg.ScrubInterval {
		start := time.Now()
		n, err := s.scrub()
		switch {
		case err == nil:
			s.metrics.scrubbed.SetToCurrentTime()
			s.cfg.Logger.Info("scrub found no damage", "bytes", n, "took", time.Since(start).Round(time.Millisecond))
		case !errors.Is(err, ErrClosed):
			s.cfg.Logger.Warn("scrub failed; retrying at the next interval", errAttr(err))
		}
	}
}

// scrub verifies the checksum of every record of every segment, and of every block of every table, and returns the number of
// bytes read. The reads bypass the block cache and are limited to Config.ScrubRate. Damage is fatal, as for a normal read.
func (s *Store) scrub() (int64, error) {
	p := &scrubPass{s: s, ctx: s.ctx, limiter: s.scrubLimiter}
	for _, l := range s.openLogs() {
		if err := l.scrub(p, s.corrupt); err != nil {
			return p.read, err
		}
	}
	err := s.scrubDatabase(p)
	return p.read, err
}

// Verify scrubs at full speed, and is meant for a Store that no replica is using. A damaged segment is reported through
// Log.Damage instead of terminating the process. Verify calls progress with the bytes read so far and the total size of the
// segments.
func (s *Store) Verify(ctx context.Context, progress func(done, total int64)) error {
	var total int64
	for _, l := range s.openLogs() {
		for _, g := range l.segments() {
			total += g.size
		}
	}
	p := &scrubPass{s: s, ctx: ctx, limiter: rate.NewLimiter(rate.Inf, 0)}
	p.progress = func(done int64) { progress(min(done, total), total) }
	for _, l := range s.openLogs() {
		err := l.scrub(p, func(c *CorruptError) {
			l.mu.Lock()
			defer l.mu.Unlock()
			l.payloadDamage = &DamagedError{Path: c.Path, Group: l.group, Err: c.Err, PayloadsOnly: true}
		})
		if err != nil {
			return cmp.Or(context.Cause(ctx), err)
		}
	}
	err := s.scrubDatabase(p)
	return cmp.Or(context.Cause(ctx), err)
}

// scrub verifies the log's segments, and calls damaged for each damaged segment.
func (l *Log) scrub(p *scrubPass, damaged func(*CorruptError)) error {
	for _, g := range l.segments() {
		if g.empty() || l.Damage() != nil {
			// Skip an empty segment, which may have no file after a crash. Also skip a log that is known to be damaged, because
			// finding the damage again would terminate the process.
			continue
		}
		path := l.segmentPath(g.number)
		// Bypass the wrapper l.s.fs (see guard), which would terminate the process if no file descriptor became free.
		f, err := l.s.fs.FS.Open(path, vfs.SequentialReadsOption)
		if err == nil {
			_, _, err = g.verify(pacedFile{File: f, p: p}, l.checksumSeed(g.number))
			err = errors.Join(err, f.Close())
		}
		if err != nil && !isDamage(err) && !errors.Is(err, syscall.EIO) {
			// The scrub was stopped or could not run, which says nothing about the data. EIO counts as damage.
			return fmt.Errorf("%s: %w", path, err)
		}
		// Report damage only if the segment is still in the log's segment list. A segment can be deleted during the scrub, and an
		// error is then expected.
		now, _ := l.segmentOf(g.first)
		stillListed := now.number == g.number
		if err != nil && stillListed {
			damaged(l.segmentError(g, err))
		}
	}
	return nil
}

// scrubDatabase verifies the tables of the state database. A damaged or missing table that is still in use terminates
// the process.
func (s *Store) scrubDatabase(p *scrubPass) error {
	tables, err := backingTables(s.stateDB)
	if err != nil {
		return err
	}
	for table := range tables {
		var errno syscall.Errno
		path := s.fs.PathJoin(s.path(disk.StateDir), table+".sst")
		err := s.scrubTable(p, path)
		switch {
		case err == nil:
			continue
		case errors.Is(err, ErrClosed):
			return err
		case !isNotExist(err) && errors.As(err, &errno) && errno != syscall.EIO:
			// An operating system error other than EIO does not imply damage.
			return fmt.Errorf("%s: %w", path, err)
		}
		if now, err := backingTables(s.stateDB); err != nil || !now[table] {
			continue // not damage if a compaction has replaced the table, or may have
		}
		s.corrupt(&CorruptError{Path: path, Remedy: remedyState, Err: err})
	}
	return nil
}

// backingTables returns the file numbers of a database's tables.
func backingTables(db *pebble.DB) (map[string]bool, error) {
	levels, err := db.SSTables()
	if err != nil {
		return nil, err
	}
	names := map[string]bool{}
	for _, level := range levels {
		for _, t := range level {
			names[t.BackingSSTNum.String()] = true
		}
	}
	return names, nil
}

func (s *Store) scrubTable(p *scrubPass, path string) (err error) {
	// Bypass the wrapper s.fs (see guard), which would terminate the process if no file descriptor became free. Here a lack of
	// descriptors only ends this scrub.
	f, err := s.fs.FS.Open(path, vfs.SequentialReadsOption)
	if err != nil {
		return err
	}
	readable, err := sstable.NewSimpleReadable(pacedFile{File: f, p: p})
	if err != nil {
		return errors.Join(err, f.Close())
	}
	defer func() {
		if r := recover(); r != nil { // damaged files can cause a panic
			err = fmt.Errorf("%w: %v", pebble.ErrCorruption, r)
		}
	}()
	r, err := sstable.NewReader(context.Background(), readable, sstable.ReaderOptions{})
	if err != nil {
		return errors.Join(err, readable.Close())
	}
	return errors.Join(r.ValidateBlockChecksums(), r.Close())
}

// scrubPass is one pass over all files.
type scrubPass struct {
	s        *Store
	ctx      context.Context
	limiter  *rate.Limiter    // limits the bytes read per second
	progress func(read int64) // may be nil
	read     int64
}

// pacedFile is a file whose reads are rate-limited and counted by a scrubPass.
type pacedFile struct {
	vfs.File
	p *scrubPass
}

// ReadAt waits for the rate limiter, and then reads. It returns ErrClosed once the scrub's context has ended or the Store has
// stopped.
func (f pacedFile) ReadAt(b []byte, off int64) (int, error) {
	p := f.p
	for part := range slices.Chunk(b, scrubBurst) {
		if p.s.ctx.Err() != nil || p.limiter.WaitN(p.ctx, len(part)) != nil {
			return 0, ErrClosed
		}
	}
	p.read += int64(len(b))
	if p.progress != nil {
		p.progress(p.read)
	}
	return f.File.ReadAt(b, off)
}
