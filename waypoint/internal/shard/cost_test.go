package shard

import (
	"fmt"
	"runtime"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// discardBatch counts the bytes written to it and discards them.
type discardBatch struct{ bytes int }

func (n *discardBatch) Set(key, value []byte)           { n.bytes += len(key) + len(value) }
func (n *discardBatch) Delete(key []byte)               { n.bytes += len(key) }
func (n *discardBatch) DeleteRange(lower, upper []byte) { n.bytes += len(lower) + len(upper) }

func (n *discardBatch) DeleteReferences(lower, upper []byte) { n.DeleteRange(lower, upper) }

func (n *discardBatch) CopyReference(_ uint64, key []byte, p storage.Pointer, value []byte) {
	n.SetReference(key, p, value)
}

func (n *discardBatch) SetReference(key []byte, p storage.Pointer, value []byte) {
	var pointer [32]byte
	n.bytes += len(key) + len(p.Append(pointer[:0])) + len(value)
}

// createMany creates n cursors with limits on one address.
func (r *replica) createMany(n int, address string) {
	r.t.Helper()
	for sub := 1; sub <= n; {
		var c Command
		for ; sub <= n && len(c.CreateCursor) < 1000; sub++ {
			c.CreateCursor = append(c.CreateCursor,
				CreateCursor{Sub: uint64(sub), Address: address, Owner: "owner", Name: fmt.Sprint("name-", sub),
					Limits: model.Limits{MaxMessages: uint64(1_000_000_000 + sub), MaxBytes: 1 << 50, MaxAgeMS: 3_600_000}})
		}
		r.mustApply(c)
	}
}

// publishes returns a command with count publishes, numbered from first.
func publishes(stream, first uint64, count, size int, addresses ...string) Command {
	var c Command
	payload := make([]byte, size)
	for i := range count {
		c.Publish = append(c.Publish, StreamPublish{Stream: stream, Number: first + uint64(i),
			Address: addresses[i%len(addresses)], Payload: payload})
	}
	return c
}

func TestPublishCostIsIndependentOfCursors(t *testing.T) {
	s := openStore(t)
	var bytes [2]int
	for i, cursors := range []int{1, 3000} {
		r := newReplica(t, s, uint32(i))
		stream := r.openStream()
		r.createMany(cursors, "a")
		r.mustApply(publishes(stream, 1, 100, 128, "a"))
		bytes[i] = r.written.bytes
		if w := r.written.writes; len(w) != 3 || w[keyMessage] != 100 || w[keyStream] != 1 || w[keyHeader] != 1 {
			t.Errorf("%d cursors: wrote %v, want only messages, the stream and the header", cursors, w)
		}
	}
	if bytes[0] != bytes[1] {
		t.Errorf("wrote %d bytes with one cursor, %d with 3000", bytes[0], bytes[1])
	}
}

func TestApplyAllocatesLittle(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{MaxMessages: 10})
	r.createCursor(2, "b", model.Limits{MaxAgeMS: 1000})
	next := uint64(1)
	var data [12][]byte
	for i := range data {
		c := publishes(stream, next, 1000, 128, "a", "b")
		next += 1000
		data[i] = c.Encode(nil)
	}
	i := 0
	var to discardBatch
	if got := testing.AllocsPerRun(len(data)-2, func() {
		r.apply(&to, Entry{Index: uint64(i + 10), Time: r.now, Data: data[i]})
		i++
	}); got > 20 {
		t.Errorf("%v allocations for 1000 publishes, want at most 20", got)
	}
	if l, _ := r.Stream(stream); l.Last != uint64(i)*1000 {
		t.Errorf("the stream's last number is %d, want %d", l.Last, i*1000)
	}
}

// heapStats returns the bytes that are live, and those that have ever been allocated.
func heapStats() (live, allocated int64) {
	var stats runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc), int64(stats.TotalAlloc)
}

// With 100,000 ranges, holes and failed messages, a small command or read copies and writes only what it touches.
func TestCostIsIndependentOfRanges(t *testing.T) {
	testenv.Slow(t)
	const numRanges = 100_000
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	apply := func(c Command) (written int) {
		var to discardBatch
		r.index++
		if result := r.apply(&to, Entry{Index: r.index, Time: r.now, Data: c.Encode(nil)}); result.Err != nil || result.Faults != nil {
			t.Fatal(result.Err, result.Faults)
		}
		return to.bytes
	}
	message := func(seq uint64) Range { return SingleRange(seq, totals(seq, seq*Overhead), 0) }
	settle := func(seq uint64) Command {
		return Command{Ack: []Ack{{Sub: 1, Ranges: []Range{message(seq)}}}, Trim: []Trim{{Feed: 1, Range: message(seq)}}}
	}
	before, _ := heapStats()
	for first := uint64(1); first < 2*numRanges; first += 1000 {
		apply(publishes(stream, first, 1000, 0, "a"))
		c := Command{Ack: []Ack{{Sub: 1}}}
		for seq := first; seq < first+1000; seq += 2 {
			c.FailDelivery = append(c.FailDelivery, FailDelivery{Sub: 1, Seq: seq, Count: 1, Failures: 1})
			c.Ack[0].Ranges = append(c.Ack[0].Ranges, message(seq+1))
			c.Trim = append(c.Trim, Trim{Feed: 1, Range: message(seq + 1)})
		}
		apply(c)
	}
	live, allocated := heapStats()
	if got := r.AllTrackedBytes(); got < (live-before)*2/3 || got > (live-before)*3/2 {
		t.Errorf("AllTrackedBytes() = %d, but the heap grew by %d", got, live-before)
	}
	if got, want := r.TrackedBytes(1), int64(numRanges*(spanBytes+failedBytes)); got != want {
		t.Errorf("TrackedBytes() = %d, want %d", got, want)
	}

	const rounds = 100
	for i := range uint64(rounds) {
		if written := apply(settle(1 + 2000*i)); written > 306 {
			t.Fatalf("settling one message wrote %d bytes", written)
		}
		w, err := r.Pending(1, 0)
		if err != nil {
			t.Fatal(err)
		}
		if err := w.Close(); err != nil {
			t.Fatal(err)
		}
	}
	if _, total := heapStats(); (total-allocated)/rounds > 64<<10 {
		t.Errorf("settling one message and starting a read allocated %d bytes", (total-allocated)/rounds)
	}
	sweep := Sweep{Feed: 1, Through: 2 * numRanges}
	if found, steps := r.Unneeded(&sweep, 3*numRanges, nil); len(found) > 0 || !sweep.Done {
		t.Errorf("a sweep found %d ranges in %d steps (done: %v), want none in two steps per hole", len(found), steps, sweep.Done)
	}
	if err := r.Check(); err != nil {
		t.Error(err)
	}
	apply(Command{DeleteCursor: []uint64{1}})
	if got := r.AllTrackedBytes(); got != 0 {
		t.Errorf("AllTrackedBytes() = %d without cursors", got)
	}
}

// The time and the bytes written per message must not depend on the number of cursors.
func BenchmarkPublish(b *testing.B) {
	for _, cursors := range []int{1, 10_000} {
		b.Run(fmt.Sprintf("cursors=%d", cursors), func(b *testing.B) {
			r := newReplica(b, openStore(b), 1)
			stream := r.openStream()
			r.createMany(cursors, "a")
			benchmarkPublishes(b, r, stream)
		})
	}
}

func benchmarkPublishes(b *testing.B, r *replica, stream uint64) {
	var to discardBatch
	var data []byte
	next := uint64(1)
	b.ReportAllocs()
	b.SetBytes(1000 * 128)
	for b.Loop() {
		b.StopTimer()
		c := publishes(stream, next, 1000, 128, "a")
		data = c.Encode(data[:0])
		next += 1000
		b.StartTimer()
		r.index++
		r.apply(&to, Entry{Index: r.index, Time: r.now, Data: data})
		if t := r.Overflowing(r.feedID("a"), r.feeds[Unfiltered("a")].head.Totals); len(t) != 0 {
			b.Fatal("a limit was exceeded")
		}
	}
	b.ReportMetric(float64(to.bytes)/float64(next-1), "written-B/msg")
	b.ReportMetric(b.Elapsed().Seconds()*1e9/float64(next-1), "ns/msg")
}

// BenchmarkPublishCommit includes committing the batch to storage.
func BenchmarkPublishCommit(b *testing.B) {
	r := newReplica(b, openStoreWith(b, storage.Config{Dir: b.TempDir()}), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	var data []byte
	next := uint64(1)
	b.ReportAllocs()
	b.SetBytes(1000 * 128)
	for b.Loop() {
		b.StopTimer()
		c := publishes(stream, next, 1000, 128, "a")
		data = c.Encode(data[:0])
		next += 1000
		b.StartTimer()
		batch := r.state.NewBatch()
		r.index++
		r.Apply(batch, Entry{Index: r.index, Time: r.now, Data: data})
		if err := batch.Commit(r.index); err != nil {
			b.Fatal(err)
		}
		batch.Close()
	}
	b.ReportMetric(b.Elapsed().Seconds()*1e9/float64(next-1), "ns/msg")
}

// Each command acknowledges one message, in order, for each of many cursors.
func BenchmarkAck(b *testing.B) {
	for _, cursors := range []int{1, 1000, 10_000} {
		b.Run(fmt.Sprintf("cursors=%d", cursors), func(b *testing.B) {
			r := newReplica(b, openStore(b), 1)
			stream := r.openStream()
			r.createMany(cursors, "a")
			var to discardBatch
			n := uint64(0)
			b.ReportAllocs()
			for b.Loop() {
				b.StopTimer()
				n++
				m := r.publish(stream, "a", 128)
				c := Command{}
				for sub := range cursors {
					c.Ack = append(c.Ack, Ack{Sub: uint64(sub + 1), Ranges: m})
				}
				data := c.Encode(nil)
				b.StartTimer()
				if result := r.apply(&to, Entry{Index: r.index, Time: r.now, Data: data}); len(result.Faults) > 0 {
					b.Fatal(result.Faults)
				}
			}
			b.ReportMetric(float64(to.bytes)/float64(n)/float64(cursors), "written-B/ack")
			b.ReportMetric(b.Elapsed().Seconds()*1e9/float64(n)/float64(cursors), "ns/ack")
		})
	}
}

func BenchmarkRestore(b *testing.B) {
	r := newReplica(b, openStore(b), 1)
	stream := r.openStream()
	r.createMany(10_000, "a")
	m := r.publish(stream, "a", make([]int, 1000)...)
	for sub := range 1000 {
		r.ack(uint64(sub+1), m[sub])
	}
	b.ReportAllocs()
	for b.Loop() {
		if err := r.Restore(); err != nil {
			b.Fatal(err)
		}
	}
}

// Each round stores 1,000 messages, keeps every tenth, trims the others and starts a read. With several feeds, the seqs
// of each have gaps.
func BenchmarkTrimInterleaved(b *testing.B) {
	for _, feeds := range []int{1, 10} {
		b.Run(fmt.Sprintf("feeds=%d", feeds), func(b *testing.B) {
			r := newReplica(b, openStoreWith(b, storage.Config{Dir: b.TempDir()}), 1)
			stream := r.openStream()
			var addresses []string
			for i := range feeds {
				addresses = append(addresses, fmt.Sprint("a", i))
				r.createCursor(uint64(i+1), addresses[i], model.Limits{})
			}
			commit := func(c Command) *Result {
				batch := r.state.NewBatch()
				r.index++
				result := r.Apply(batch, Entry{Index: r.index, Time: r.now, Data: c.Encode(nil)})
				if err := batch.Commit(r.index); err != nil || result.Faults != nil {
					b.Fatal(err, result.Faults)
				}
				return result
			}
			for next := uint64(1); b.Loop(); next += 1000 {
				stored := commit(publishes(stream, next, 1000, 0, addresses...)).Publish
				var c Command
				for i := range stored {
					if i/feeds%10 != 1 {
						continue
					}
					first, last := stored[i].At, stored[i+8*feeds].At
					x := over(SingleRange(first.Seq, first.Totals, 0), SingleRange(last.Seq, last.Totals, 0))
					id := uint64(i%feeds + 1)
					c.Ack = append(c.Ack, Ack{Sub: id, Ranges: []Range{x}})
					c.Trim = append(c.Trim, Trim{Feed: id, Range: x})
				}
				commit(c)
				if _, _, err := r.Oldest(1); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
