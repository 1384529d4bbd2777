package shard

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// The test applies commands with random small values, which no leader would build. Replicas must still agree, memory
// must match storage, and Check must pass.
func TestInvalidCommandsPreserveInvariants(t *testing.T) {
	for n := range testenv.Seeds(*rounds) {
		t.Run(fmt.Sprint("seed=", n), func(t *testing.T) {
			t.Parallel()
			s := openStore(t)
			rng := rand.New(rand.NewPCG(n, 7))
			a, b := newReplica(t, s, 1), newReplica(t, s, 2)
			for step := range 150 {
				c := garbage(rng, a)
				ra, rb := a.do(c), b.do(c)
				if fmt.Sprintf("%+v", ra) != fmt.Sprintf("%+v", rb) {
					t.Fatalf("results differ: %+v, %+v", ra, rb)
				}
				a.checkDropLogs()
				if step%10 == 0 {
					b.checkRestore()
				}
			}
			if x, y := a.dump(), b.dump(); x != y {
				t.Fatalf("replicas differ:\n%s", difference(x, y))
			}
		})
	}
}

// checkDropLogs checks that the runs of each log are disjoint and match its sum.
func (r *replica) checkDropLogs() {
	r.t.Helper()
	for c := range r.Cursors() {
		log := r.DropLog(c.Sub)
		extents := slices.SortedFunc(log.Extents, func(a, b DropExtent) int { return cmp.Compare(a.From, b.From) })
		var recoverable Totals
		for i, extent := range extents {
			if i > 0 && extent.From <= extents[i-1].Through {
				r.t.Fatalf("subscription %d: run %+v overlaps %+v", c.Sub, extent, extents[i-1])
			}
			if extent.State == DropRecoverable {
				recoverable = recoverable.Add(extent.Totals())
			}
		}
		if recoverable != c.Recoverable {
			r.t.Fatalf("subscription %d keeps %v, but has the runs %+v", c.Sub, c.Recoverable, extents)
		}
	}
}

func garbage(rng *rand.Rand, a *replica) Command {
	num := func() uint64 { return rng.Uint64N(7) * rng.Uint64N(4) }
	// Mostly valid totals, if feed a has every seq and its messages are empty.
	amount := func(n uint64) Totals {
		if rng.IntN(8) == 0 {
			n += rng.Uint64N(3) - min(n, 1)
		}
		bytes := n * Overhead
		if rng.IntN(8) == 0 {
			bytes += rng.Uint64N(3) - min(n, 1)
		}
		return totals(n, bytes)
	}
	last := a.LastSeq()
	span := func() Range {
		r := Range{From: rng.Uint64N(last + 2)}
		r.Through = r.From + rng.Uint64N(5)
		r.Before, r.After = amount(max(r.From, 1)-1), amount(r.Through)
		return r
	}
	spans := func() []Range { return []Range{span(), span()}[:1+rng.IntN(2)] }
	sub := func() uint64 { return rng.Uint64N(4) }
	address := func() string { return []string{"", "a", "a", "a", "a", "a", "a", "b"}[rng.IntN(8)] }
	limits := model.Limits{MaxMessages: num(), MaxBytes: num(), MaxAgeMS: uint64((time.Duration(num()) * time.Second).Milliseconds())}
	limits.KeepDroppedMS = 1000 * rng.Uint64N(5)
	limits.KeepDroppedBytes = 1000
	position := func() Position {
		seq := last - min(last, num())
		return Position{Seq: seq, Totals: amount(seq)}
	}
	var c Command
	parts := []func(){
		func() { c.OpenStream = append(c.OpenStream, &OpenStream{Router: address(), Incarnation: num()}) },
		func() {
			c.CreateCursor = append(c.CreateCursor, CreateCursor{Sub: sub(), Address: address(), Limits: limits})
		},
		func() { c.SetLimits = append(c.SetLimits, SetLimits{sub(), limits}) },
		func() {
			c.Attach = append(c.Attach, &Attach{Sub: sub(), Gen: num(), Router: address(), HighWaterMark: num()})
		},
		func() { c.Detach = append(c.Detach, &Detach{Sub: sub(), Gen: num(), HighWaterMark: num()}) },
		func() { c.AckRefusals = append(c.AckRefusals, &AckRefusals{Stream: num(), Through: num()}) },
		func() { c.Ack = append(c.Ack, Ack{sub(), spans()}) },
		func() { c.Ack = append(c.Ack, Ack{sub(), spans()}) },
		func() {
			c.FailDelivery = append(c.FailDelivery, FailDelivery{sub(), rng.Uint64N(last + 2), uint32(num()), uint32(num()), int64(num())})
		},
		func() { c.Interrupt = append(c.Interrupt, &Interrupt{Sub: sub(), Through: num()}) },
		func() {
			c.FlagSuperseded = append(c.FlagSuperseded, &FlagSuperseded{Sub: sub(), Seqs: []uint64{num()}})
		},
		func() { c.Rejected = append(c.Rejected, Ack{sub(), spans()}) },
		func() { c.Drop = append(c.Drop, Drop{sub(), model.Cause(rng.IntN(int(model.NumCauses))), spans()}) },
		func() { c.AckGap = append(c.AckGap, &AckGap{Sub: sub(), Version: rng.Uint64N(a.index + 2)}) },
		func() {
			c.RaiseHighWaterMark = append(c.RaiseHighWaterMark, &RaiseHighWaterMark{Sub: sub(), HighWaterMark: num()})
		},
		func() { c.Trim = append(c.Trim, Trim{1 + rng.Uint64N(a.last.feed+1), span()}) },
		func() {
			l, _ := a.Stream(1)
			for i := range num() {
				c.Publish = append(c.Publish, StreamPublish{Stream: 1 + rng.Uint64N(8)/7, Number: l.Last + 1 + i - rng.Uint64N(20)/19,
					Decision: Decision(max(0, rng.IntN(14)-9)), Address: address(), Payload: make([]byte, rng.IntN(10)/9),
					Upload: num() * rng.Uint64N(2), TailSize: rng.Uint64N(10) / 8})
				if rng.IntN(3) == 0 {
					c.Publish[len(c.Publish)-1].Key = &DedupKey{model.Digest{byte(num())}, model.Digest{byte(num())},
						"", DedupWindow{Millis: num(), Messages: num()}}
				}
			}
		},
		func() { c.Evict = append(c.Evict, Drop{sub(), model.Cause(rng.IntN(int(model.NumCauses))), spans()}) },
		func() { c.Evict = append(c.Evict, Drop{sub(), model.CauseElsewhere, spans()}) },
		func() {
			c.SuspendCursor = append(c.SuspendCursor, SuspendCursor{Sub: sub(), Cause: model.Cause(num()) % model.NumCauses, At: position()})
		},
		func() { c.ResumeCursor = append(c.ResumeCursor, sub()) },
		func() { c.Seek = append(c.Seek, Seek{Sub: sub(), To: position()}) },
		func() {
			c.EditDrops = append(c.EditDrops, EditDrops{Sub: sub(), Ranges: spans(), Moved: rng.IntN(2) == 0, Shrink: num() / 8})
		},
		func() {
			x := Redeliver{Original: span(), Copy: Copy{Sub: max(sub(), 1)}, Payload: make([]byte, rng.IntN(10)/9)}
			if extent, ok := a.DropLog(x.Copy.Sub).NextRecoverable(num()); ok {
				seq := extent.From + rng.Uint64N(3)
				x.Original = Range{From: seq, Through: seq, Before: amount(seq - 1), After: amount(seq)}
			}
			c.Redeliver = append(c.Redeliver, x)
		},
		func() { c.DeleteDedupPage = append(c.DeleteDedupPage, rng.Uint64N(last+2)) },
		func() { c.AbortUpload = append(c.AbortUpload, UploadID{num(), num()}) },
		func() {
			c.Part = append(c.Part, Part{Stream: 1, Upload: num(), Offset: rng.Uint64N(3), Payload: make([]byte, rng.IntN(3))})
		},
	}
	for range 1 + rng.IntN(8) {
		parts[rng.IntN(len(parts))]()
	}
	if rng.IntN(40) == 0 {
		c.DeleteCursor = append(c.DeleteCursor, sub())
	}
	if rng.IntN(40) == 0 {
		c.DeleteStream = append(c.DeleteStream, num())
	}
	return c
}

// Readers run concurrently with Apply. This is most useful with -race.
func TestReadsStayConsistentDuringApply(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	for sub := uint64(1); sub <= 5; sub++ {
		r.createCursor(sub, "a", model.Limits{MaxMessages: 50, MaxAgeMS: 1000})
	}
	m := r.Machine
	stop := make(chan struct{})
	var wg sync.WaitGroup
	read := func(fn func() error) {
		wg.Go(func() {
			for {
				select {
				case <-stop:
					return
				default:
				}
				if err := fn(); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	read(m.Check)
	read(func() error {
		for c := range m.Cursors() {
			if c.Acknowledged.Add(c.Dropped).Add(c.Backlog) == (Totals{}) && c.Floor.Seq > c.Start.Seq {
				return fmt.Errorf("cursor %+v", c)
			}
			w, err := m.Pending(c.Sub, c.Floor.Seq)
			if err != nil {
				return err
			}
			for w.Next() {
				if x := w.Message(); x.Range().Totals() != Size(x.PayloadLen()) {
					return fmt.Errorf("message %+v", x)
				}
			}
			if err := w.Close(); err != nil {
				return err
			}
			if _, _, err := m.Oldest(c.Sub); err != nil {
				return err
			}
		}
		return nil
	})
	read(func() error {
		feed, _ := m.FindFeed(Unfiltered("a"))
		trimmable(m, feed.ID)
		m.Overflowing(feed.ID, feed.Head.Totals)
		m.Expiries.Next()
		m.Streams()
		_, err := expiredAt(m, r.now+3_600_000, 2)
		return err
	})
	read(func() error {
		var b strings.Builder
		return m.Dump(&b)
	})
	for i := range 200 {
		x := r.publish(stream, "a", i%7, i%5)
		for sub := uint64(1); sub <= 5; sub++ {
			r.ack(sub, x[1], x[0])
		}
		if front, ok := r.front(1); ok && i%9 == 0 {
			r.trim("a", front)
		}
	}
	close(stop)
	wg.Wait()
}
