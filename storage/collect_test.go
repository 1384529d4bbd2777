package storage_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"path"
	"reflect"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

const (
	payloadBytes   = 1000
	entryPayloads  = 4
	segmentEntries = 8 // about
	collectRound   = time.Second
)

// queues is a state machine whose entries carry numbered payloads. Each queue is a series of references to them.
type queues struct {
	t    *testing.T
	fs   *storagetest.FS
	s    *storage.Store
	st   *storage.State
	next uint64 // the number of the next payload
}

func openQueues(t *testing.T, fs *storagetest.FS) *queues {
	q := &queues{t: t, fs: fs}
	cfg := storagetest.Config(t, fs, "data")
	cfg.SegmentBytes, cfg.EntryCache = segmentEntries*entryPayloads*payloadBytes, 1
	cfg.SpaceInterval, cfg.WatermarkInterval, cfg.CollectInterval = time.Second, time.Second, collectRound
	q.s = open(t, cfg)
	q.st = stateOf(t, q.s, 1)
	q.next = q.st.Applied() * entryPayloads
	return q
}

func (q *queues) close() { must(q.t, q.s.Close()) }

func payloadOf(n uint64) []byte {
	b := make([]byte, payloadBytes)
	_, _ = rand.NewChaCha8([32]byte{byte(n), byte(n >> 8)}).Read(b)
	return b
}

func queueKey(queue byte, n uint64) []byte { return binary.BigEndian.AppendUint64([]byte{queue}, n) }

// publish appends and applies entries whose payloads go to all of the named queues.
func (q *queues) publish(entries int, names string) {
	for range entries {
		e := storage.Entry{Index: q.st.Applied() + 1, Term: 1}
		b := q.st.NewBatch()
		for range entryPayloads {
			e.Data = append(e.Data, "framing"...)
			p := storage.NewPointer(e.Index, len(e.Data), payloadOf(q.next))
			e.Data = append(e.Data, payloadOf(q.next)...)
			for _, queue := range []byte(names) {
				b.SetReference(queueKey(queue, q.next), p, []byte("value"))
			}
			q.next++
		}
		must(q.t, q.s.Log(1).Append([]storage.Entry{e}))
		must(q.t, b.Commit(e.Index))
	}
}

// remove deletes the payloads from to until-1 from a queue, except for the multiples of keep, unless that is 0.
func (q *queues) remove(queue byte, from, until, keep uint64) {
	b := q.st.NewBatch()
	for n := from; n < until; {
		end := until
		if keep != 0 {
			end = min(end, (n+keep-1)/keep*keep)
		}
		if end > n {
			b.DeleteReferences(queueKey(queue, n), queueKey(queue, end))
		}
		n = end + 1
	}
	must(q.t, b.Commit(q.st.Applied()))
}

// truncate records a snapshot and empties the log, as Raft would.
func (q *queues) truncate() {
	must(q.t, q.st.PutSnapshotRecord(q.t.Context(), storage.SnapshotRecord{Index: q.st.Applied(), Term: 1}))
	must(q.t, q.s.Log(1).TruncateBefore(q.st.Applied()+1))
}

func (q *queues) pointers(queue byte) (numbers []uint64, pointers []storage.Pointer) {
	must(q.t, q.st.Scan([]byte{queue}, []byte{queue + 1}, func(key, stored []byte) bool {
		p, value, err := storage.CutPointer(stored)
		if err != nil || string(value) != "value" {
			q.t.Fatalf("key %x has the value %q: %v", key, value, err)
		}
		numbers, pointers = append(numbers, binary.BigEndian.Uint64(key[1:])), append(pointers, p)
		return true
	}))
	return numbers, pointers
}

// read verifies all payloads of a queue, and returns their number.
func (q *queues) read(queue byte) int {
	q.t.Helper()
	numbers, pointers := q.pointers(queue)
	payloads, err := q.st.ReadPayloads(pointers)
	must(q.t, err)
	for i, n := range numbers {
		if !bytes.Equal(payloads[i], payloadOf(n)) {
			q.t.Fatalf("queue %c: payload %d is wrong, with %d bytes", queue, n, len(payloads[i]))
		}
	}
	return len(numbers)
}

// expect lets the collector finish, and checks the number of segments and of payloads in the state database.
func (q *queues) expect(segments, moved int) {
	q.t.Helper()
	time.Sleep(10 * collectRound)
	got, gotMoved := len(q.segments()), storage.MovedPayloads(q.st)
	if got != segments || gotMoved != moved {
		q.t.Fatalf("got %d segments and %d moved payloads, want %d and %d", got, gotMoved, segments, moved)
	}
}

func (q *queues) segments() []string { return q.fs.Files(q.t, "data", storagetest.Segment) }

// copyAll adds the references of one queue to another, as a later entry would.
func (q *queues) copyAll(from, to byte) {
	numbers, pointers := q.pointers(from)
	b := q.st.NewBatch()
	for i, n := range numbers {
		b.CopyReference(q.st.Applied(), queueKey(to, n), pointers[i], []byte("value"))
	}
	must(q.t, b.Commit(q.st.Applied()))
}

// One read covers the payloads between those that are asked for, but the caller must not retain their memory.
func TestScatteredPayloadsRetainOnlyThemselves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := openQueues(t, storagetest.New())
		defer q.close()
		q.publish(4, "a")
		q.remove('a', 0, q.next, 3)
		if n := q.read('a'); n != 6 {
			t.Fatalf("read %d payloads, want 6", n)
		}

		_, pointers := q.pointers('a')
		payloads, err := q.st.ReadPayloads(pointers)
		must(t, err)
		for i := 1; i < len(payloads); i++ {
			distance := reflect.ValueOf(payloads[i]).Pointer() - reflect.ValueOf(payloads[i-1]).Pointer()
			if distance != payloadBytes {
				t.Fatalf("payload %d starts %d bytes after the previous one, want %d", i, distance, payloadBytes)
			}
		}
	})
}

func TestCopiedReferencesKeepPayloadsAlive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := openQueues(t, storagetest.New())
		q.publish(3*segmentEntries, "a")
		q.truncate()
		q.expect(3, 0)
		q.copyAll('a', 'b')
		q.copyAll('b', 'c')
		q.remove('a', 0, q.next, 0)
		q.remove('b', 0, q.next, 0)
		q.expect(3, 0)
		q.close()
		q = openQueues(t, q.fs)
		defer q.close()
		q.expect(3, 0)
		if n := q.read('c'); n != int(q.next) {
			t.Fatalf("read %d payloads, want %d", n, q.next)
		}
		q.remove('c', 0, q.next, 0)
		q.expect(0, 0)
	})
}

// A backlog stays in its segments, also across a restart. They are deleted whole as the last queue releases them.
func TestSegmentsLiveAsLongAsTheirPayloads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := openQueues(t, storagetest.New())
		q.publish(5*segmentEntries, "ab")
		q.truncate()
		q.expect(5, 0)
		q.remove('a', 0, q.next, 0)
		q.expect(5, 0)
		q.close()
		q = openQueues(t, q.fs)
		defer q.close()
		q.expect(5, 0)
		if n := q.read('b'); n != int(q.next) {
			t.Fatalf("read %d payloads, want %d", n, q.next)
		}
		q.remove('b', 0, q.next/5*2, 0)
		q.expect(3, 0)
		q.read('b')
		_, stale := q.pointers('b')
		q.remove('b', 0, q.next, 0)
		q.expect(0, 0)
		if payloads, err := q.st.ReadPayloads(stale); err != nil || payloads[0] != nil {
			t.Errorf("reading a deleted payload: %d bytes, %v", len(payloads[0]), err)
		}
		if storage.HasReferences(q.st) {
			t.Error("summaries remain")
		}
	})
}

// A stuck message pins itself and not a segment, however many queues have it.
func TestSparseSegmentsAreMoved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := openQueues(t, storagetest.New())
		defer q.close()
		q.publish(5*segmentEntries, "ab")
		q.truncate()
		q.expect(5, 0)
		q.remove('a', 0, q.next, 10)
		q.remove('b', 0, q.next, 20)
		q.expect(0, 16)
		if a, b := q.read('a'), q.read('b'); a != 16 || b != 8 {
			t.Fatalf("the queues have %d and %d payloads, want 16 and 8", a, b)
		}
		q.remove('a', 0, q.next, 0)
		q.expect(0, 8)
		q.read('b')
		q.remove('b', 0, q.next, 0)
		q.expect(0, 0)
	})
}

// A crash brings back unflushed deletions and undoes an unflushed move. Every reference still has its payload.
func TestPowerLossDuringCollectionLosesNoPayload(t *testing.T) {
	for _, point := range []string{"collect.moved", "flush.before", "collect.flushed", "list.before", "list.synced"} {
		for seed := range testenv.Seeds(2) {
			synctest.Test(t, func(t *testing.T) {
				q := openQueues(t, storagetest.New())
				q.publish(5*segmentEntries, "a")
				q.truncate()
				crashed := q.fs.CrashAt(point, int(seed%2), []int{0, 50, 95}[seed%3], seed)
				q.remove('a', 0, q.next/2, 0)
				q.remove('a', q.next/2, q.next, 10)
				time.Sleep(10 * collectRound)
				q.close()
				if len(crashed) == 0 {
					t.Fatalf("%s was not reached", point)
				}
				q = openQueues(t, <-crashed)
				defer q.close()
				must(t, q.s.Log(1).Damage())
				q.read('a')
				q.remove('a', 0, q.next/2, 0)
				q.remove('a', q.next/2, q.next, 10)
				q.expect(0, 8)
				q.read('a')
			})
		}
	}
}

// The disk is full when the backlog is deleted. The collector frees the segments all the same.
func TestCollectionOnAFullDiskNeedsOnlyALittleSpace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := openQueues(t, storagetest.New())
		defer q.close()
		q.publish(10*segmentEntries, "a")
		q.truncate()
		// Let Pebble finish its background work. A compaction that ended later would delete files, and so free space.
		q.expect(10, 0)
		q.fs.SetFree(0)
		q.remove('a', 0, q.next, 80)
		time.Sleep(10 * collectRound)
		if n := len(q.segments()); n != 10 || !q.s.Space().Waiting {
			t.Fatalf("%d segments remain although the state cannot be flushed; %+v", n, q.s.Space())
		}
		q.fs.SetFree(32 << 10) // what deleting the reserve file would provide
		q.expect(0, 4)
		q.read('a')
	})
}

// Half of a backlog is deleted from a nearly full disk. Moving all of the other half at once would not fit.
func TestMovesFitIntoTheFreeSpace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := openQueues(t, storagetest.New())
		defer q.close()
		q.publish(20*segmentEntries, "a")
		q.truncate()
		q.expect(20, 0)
		q.fs.SetFree(128 << 10)
		q.remove('a', 0, q.next, 2)
		for range 20 {
			if time.Sleep(collectRound); q.s.Space().Waiting {
				t.Error("the collector has filled the disk")
				q.fs.SetFree(-1)
			}
		}
		q.expect(0, int(q.next/2))
		q.read('a')
	})
}

// A snapshot has each live payload once, wherever the sender stores it. The receiver's own segments become obsolete, and
// are not read although they have entries with the same indexes.
func TestSnapshotIsSelfContained(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		from, to := openQueues(t, storagetest.New()), openQueues(t, storagetest.New())
		defer from.close()
		defer func() { to.close() }()
		from.publish(segmentEntries, "ab")
		from.remove('a', 0, from.next, 0)
		from.remove('b', 0, from.next, 8)
		from.truncate()
		from.expect(0, 4)
		from.publish(300, "ab") // more than one chunk
		from.truncate()
		to.next = 5000
		to.publish(2*segmentEntries, "c")

		export, err := from.st.Export(t.Context())
		must(t, err)
		from.remove('a', 0, from.next, 0)
		from.remove('b', 0, from.next, 0)
		from.expect(300/segmentEntries+1, 0) // the export holds the segments
		im, err := to.st.Import(export.Header())
		must(t, err)
		size := 0
		for !im.Done() {
			chunk, _, err := export.Chunk(im.Next())
			must(t, err)
			_, err = im.Put(chunk)
			must(t, err)
			size += len(chunk)
		}
		must(t, im.Finish(t.Context(), storage.SnapshotRecord{Index: export.Header().Index, Term: 1}))
		must(t, export.Close())
		from.expect(0, 0)

		const live = 300*entryPayloads + 4
		if a, b := to.read('a'), to.read('b'); a != live-4 || b != live || size > live*payloadBytes*5/4 {
			t.Fatalf("got %d and %d payloads from %d bytes, want %d and %d", a, b, size, live-4, live)
		}
		must(t, to.s.Log(1).TruncateBefore(to.st.Applied()))
		to.expect(0, live)
		crashed := to.fs.Crash(0, 0)
		to.close()
		to = openQueues(t, crashed)
		to.publish(1, "a")
		to.read('a')
		to.expect(1, live)
		to.remove('a', 0, to.next, 0)
		to.remove('b', 0, to.next, 0)
		to.expect(1, 0)
	})
}

// A damaged payload is never served. The next process finds the replica damaged, and Reseed discards its state too.
func TestDamagedPayloadReseedsTheReplica(t *testing.T) {
	for name, damage := range map[string]func(fs *storagetest.FS, file string){
		"payload": func(fs *storagetest.FS, file string) { fs.FlipBit(t, file, 500) },
		"table":   func(fs *storagetest.FS, file string) { fs.FlipBit(t, file, fs.Size(t, file)-1) },
		"cut":     func(fs *storagetest.FS, file string) { fs.Truncate(t, file, fs.Size(t, file)/2) },
		"deleted": func(fs *storagetest.FS, file string) { fs.Delete(t, file) },
	} {
		t.Run(name, func(t *testing.T) {
			q := openQueues(t, storagetest.New())
			q.publish(3*segmentEntries, "a")
			q.truncate()
			_, pointers := q.pointers('a')
			q.close()
			fatal := storagetest.NewFatal()
			cfg := storagetest.Config(t, q.fs, "data")
			cfg.Fatal, cfg.CollectInterval = fatal.Func, time.Hour
			cfg.SpaceInterval = time.Hour // Otherwise the periodic check for missing files could find the damage before the read does.
			st := stateOf(t, open(t, cfg), 1)
			file := q.segments()[1]
			damage(q.fs, file)
			go st.ReadPayloads(pointers) // never returns
			await(t, "a fatal error", fatal.Done())
			if c := new(storage.CorruptError); !errors.As(fatal.Err(), &c) || c.Path != file || c.Remedy == "" {
				t.Fatalf("got %v, want an error that names %s", fatal.Err(), file)
			}

			q = openQueues(t, q.fs.Crash(0, 0))
			if d := new(storage.DamagedError); !errors.As(q.s.Log(1).Damage(), &d) || d.Path != file {
				t.Fatalf("after a restart: got %v, want an error that names %s", q.s.Log(1).Damage(), file)
			}
			crashed := q.fs.CrashAt("reseed.discarded", 0, 0, 0)
			must(t, q.s.Log(1).Reseed())
			q.close()
			for _, fs := range []*storagetest.FS{q.fs, <-crashed} {
				q = openQueues(t, fs)
				if err := q.s.Log(1).Damage(); err != nil || q.st.Applied() != 0 || q.read('a')+len(q.segments()) != 0 {
					t.Errorf("after Reseed: applied %d, segments %v, damage %v", q.st.Applied(), q.segments(), err)
				}
				q.close()
			}
		})
	}
}

// Damage in a retired segment leaves the log and the vote usable, even if the truncation was not durable yet. The
// collector then leaves the segment alone, however sparse it is.
func TestDamagedPayloadKeepsTheLog(t *testing.T) {
	q := openQueues(t, storagetest.New())
	q.publish(3*segmentEntries, "a")
	_, pointers := q.pointers('a')
	q.close()
	fatal := storagetest.NewFatal()
	cfg := storagetest.Config(t, q.fs, "data")
	cfg.Fatal, cfg.CollectInterval = fatal.Func, time.Hour
	s := open(t, cfg)
	last := s.Log(1).Last()
	must(t, s.Log(1).TruncateBefore(last))
	q.fs.FlipBit(t, q.segments()[0], 100)
	go stateOf(t, s, 1).ReadPayloads(pointers) // never returns
	await(t, "a fatal error", fatal.Done())

	fs := q.fs.Crash(0, 0)
	synctest.Test(t, func(t *testing.T) {
		for restart := range uint64(2) {
			q := openQueues(t, fs)
			l := q.s.Log(1)
			if d := new(storage.DamagedError); !errors.As(l.Damage(), &d) || !d.PayloadsOnly || l.Last() < last {
				t.Fatalf("got %v and last index %d, want only payload damage and at least %d", l.Damage(), l.Last(), last)
			}
			must(t, l.SetVote(100+restart, "b"))
			q.publish(1, "a")
			q.remove('a', 2, q.next, 0)
			time.Sleep(time.Minute) // a move would read the damaged payload, and fail the test
			q.close()
		}
	})
}

// Open does not read retired segments, but it notices that one is missing.
func TestMissingRetiredSegmentIsDamage(t *testing.T) {
	q := openQueues(t, storagetest.New())
	q.publish(3*segmentEntries, "a")
	q.truncate()
	q.close()
	file := q.segments()[0]
	q.fs.Delete(t, file)
	q = openQueues(t, q.fs)
	defer q.close()
	if err := q.s.Log(1).Damage(); !bytes.Contains(fmt.Append(nil, err), []byte(path.Base(file))) {
		t.Errorf("got %v, want an error that names %s", err, file)
	}
}

// An operator who has moved the state directory away can put it back: the empty state frees no segment.
func TestMissingStateKeepsSegments(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := openQueues(t, storagetest.New())
		q.publish(3*segmentEntries, "a")
		q.truncate()
		q.close()
		q.fs.Delete(t, "data/state")
		q = openQueues(t, q.fs)
		defer q.close()
		q.expect(3, 0)
	})
}
