package shard

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// openStore opens a store in memory for one test. Each replica uses one of its groups.
func openStore(t testing.TB) *storage.Store {
	t.Helper()
	return openStoreWith(t, storage.Config{Dir: "data", FS: storagetest.New().Handle()})
}

func openStoreWith(t testing.TB, config storage.Config) *storage.Store {
	t.Helper()
	config.Cluster, config.Node, config.Reserve = "c", "n", -1
	config.Fatal = func(msg string, err error) { panic(fmt.Sprint(msg, ": ", err)) }
	s, err := storage.Open(t.Context(), config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
	return s
}

// replica is a Machine with the parts of Raft that drive it.
type replica struct {
	*Machine
	t       testing.TB
	log     *storage.Log
	state   *storage.State
	index   uint64
	now     int64
	written countingBatch // the writes of the last command
}

func newReplica(t testing.TB, s *storage.Store, group uint32) *replica {
	t.Helper()
	state, err := s.State(group)
	if err != nil {
		t.Fatal(err)
	}
	r := &replica{t: t, log: s.Log(group), state: state, index: state.Applied(), now: 1_700_000_000_000}
	r.restart()
	return r
}

// restart replaces the Machine with one restored from storage.
func (r *replica) restart() {
	r.t.Helper()
	r.Machine = New(Config{State: r.state, Fatal: func(msg string, err error) { panic(fmt.Sprint(msg, ": ", err)) }})
	if err := r.Restore(); err != nil {
		r.t.Fatalf("restore: %v", err)
	}
}

// countingBatch forwards writes, and counts them by kind of key.
type countingBatch struct {
	to     *storage.Batch
	writes map[keyKind]int
	bytes  int
}

func (c *countingBatch) count(key, value []byte) {
	if c.writes == nil {
		c.writes = make(map[keyKind]int)
	}
	c.writes[keyKind(key[0])]++
	c.bytes += len(key) + len(value)
}

func (c *countingBatch) Set(key, value []byte) {
	c.count(key, value)
	c.to.Set(key, value)
}

func (c *countingBatch) CopyReference(applying uint64, key []byte, p storage.Pointer, value []byte) {
	c.to.CopyReference(applying, key, p, value)
}

func (c *countingBatch) SetReference(key []byte, p storage.Pointer, value []byte) {
	c.count(key, append(p.Append(nil), value...))
	c.to.SetReference(key, p, value)
}

func (c *countingBatch) DeleteReferences(lower, upper []byte) {
	c.count(lower, upper)
	c.to.DeleteReferences(lower, upper)
}

func (c *countingBatch) Delete(key []byte) {
	c.count(key, nil)
	c.to.Delete(key)
}

func (c *countingBatch) DeleteRange(lower, upper []byte) {
	c.count(lower, upper)
	c.to.DeleteRange(lower, upper)
}

// do appends a command to the log, applies it and runs Check.
func (r *replica) do(c Command) *Result {
	r.t.Helper()
	if len(c.Rebind) > 0 {
		// What a fork inherits depends on the level.
		return r.doBytes(c.EncodeAt(nil, storage.ForkInheritanceLevel))
	}
	return r.doBytes(c.Encode(nil))
}

func (r *replica) doBytes(data []byte) *Result {
	r.t.Helper()
	r.index++
	if err := r.log.Append([]storage.Entry{{Index: r.index, Term: 1, Data: data}}); err != nil {
		r.t.Fatal(err)
	}
	b := r.state.NewBatch()
	defer b.Close()
	r.written = countingBatch{to: b}
	checkChanges := r.watchChanges()
	result := r.apply(&r.written, Entry{Index: r.index, Time: r.now, Data: data})
	checkChanges()
	if err := b.Commit(r.index); err != nil {
		r.t.Fatal(err)
	}
	r.Applied(r.index)
	if err := r.Check(); err != nil {
		r.t.Fatalf("after entry %d: %v", r.index, err)
	}
	return result
}

// mustApply is like do, but fails the test on an error or a fault.
func (r *replica) mustApply(c Command) *Result {
	r.t.Helper()
	result := r.do(c)
	if result.Err != nil || len(result.Faults) > 0 {
		r.t.Fatalf("entry %d: error %v, faults %v", r.index, result.Err, result.Faults)
	}
	return result
}

func (r *replica) dump() string {
	r.t.Helper()
	var b bytes.Buffer
	if err := r.Dump(&b); err != nil {
		r.t.Fatal(err)
	}
	return b.String()
}

// memory formats the Machine's in-memory state, excluding derived indexes.
func (r *replica) memory() string {
	var b strings.Builder
	fmt.Fprintf(&b, "%+v\n", r.last)
	for _, t := range r.Feeds() {
		t.Floor.Totals = Totals{} // not deterministic
		fmt.Fprintf(&b, "copies %+v\n", slices.Collect(r.feeds[t.View].copies.from(0)))
		fmt.Fprintf(&b, "%+v holes %+v tails %+v\n", t, slices.Collect(r.feeds[t.View].holes.from(0)), r.feeds[t.View].tails)
	}
	fmt.Fprintf(&b, "part references %v\n", r.partRefs)
	for _, number := range slices.Sorted(maps.Keys(r.Dedup.pages)) {
		page := r.Dedup.pages[number]
		fmt.Fprintf(&b, "page %d of %x in set %d of %d feeds: window %v, from %d to %d: %v\n", number, page.producer.id,
			page.producer.keys.id, page.producer.keys.feeds, page.window, page.first, page.last, page.seqs)
	}
	for c := range r.Cursors() {
		fmt.Fprintf(&b, "%+v ranges %+v failed %v interruptions %v\n", c, slices.Collect(r.cursors[c.Sub].ranges.from(0)), r.failed(c.Sub),
			r.cursors[c.Sub].interruptions)
		fmt.Fprintf(&b, "seeks %v truncation %v inherited %v\n", r.cursors[c.Sub].seeks, r.cursors[c.Sub].truncation,
			r.cursors[c.Sub].inherited)
		log := cmp.Or(r.cursors[c.Sub].drops, &DropLog{})
		fmt.Fprintf(&b, "suspension %v drops %v folded %v redelivered %d\n", r.cursors[c.Sub].suspension,
			slices.Collect(log.Extents), log.Folded, log.Redelivered)
	}
	for _, l := range r.Streams() {
		fmt.Fprintf(&b, "%+v %+v %+v fence %d\n", l, r.Refusals(l.ID), r.streams[l.ID].uploads, r.streams[l.ID].fence)
	}
	for _, p := range r.Transactions.AllPrepared() {
		fmt.Fprintf(&b, "prepared %d: %v\n", p.parts, p.ShardPreparedRecord)
	}
	fmt.Fprintf(&b, "decisions %v\n", r.Transactions.Decisions())
	return b.String()
}

// failed returns copies of a cursor's entries for failed and annotated messages.
func (r *replica) failed(sub uint64) (list []failedMessage) {
	for f := range r.cursors[sub].failed.from(0) {
		list = append(list, *f)
	}
	return list
}

// checkRestore restarts the replica and checks that its memory is unchanged.
func (r *replica) checkRestore() {
	r.t.Helper()
	before := r.memory()
	r.restart()
	if after := r.memory(); after != before {
		r.t.Fatalf("memory differs after Restore:\n%s", difference(before, after))
	}
}

// difference returns the lines that differ.
func difference(a, b string) string {
	as, bs := strings.Split(a, "\n"), strings.Split(b, "\n")
	var out strings.Builder
	for i := range max(len(as), len(bs)) {
		var x, y string
		if i < len(as) {
			x = as[i]
		}
		if i < len(bs) {
			y = bs[i]
		}
		if x != y {
			fmt.Fprintf(&out, "line %d\n- %s\n+ %s\n", i+1, x, y)
		}
	}
	return out.String()
}

// openStream opens a publish stream and returns its ID.
func (r *replica) openStream() uint64 {
	r.t.Helper()
	return r.mustApply(Command{OpenStream: []*OpenStream{{Router: "router", Incarnation: 1}}}).Streams[0].ID
}

// feedID returns the ID of an address's unfiltered feed, or 0.
func (r *replica) feedID(address string) uint64 {
	t, _ := r.FindFeed(Unfiltered(address))
	return t.ID
}

func (r *replica) createCursor(sub uint64, address string, limits model.Limits) {
	r.t.Helper()
	r.mustApply(Command{CreateCursor: []CreateCursor{{Sub: sub, Address: address, Limits: limits, Owner: "me",
		Name: fmt.Sprint("s", sub)}}})
}

// publish stores messages of the given sizes in one command, and returns their ranges.
func (r *replica) publish(stream uint64, address string, sizes ...int) []Range {
	r.t.Helper()
	l, _ := r.Stream(stream)
	var c Command
	for i, size := range sizes {
		c.Publish = append(c.Publish, StreamPublish{Stream: stream, Number: l.Last + uint64(i) + 1, Address: address,
			Payload: bytes.Repeat([]byte{byte(i)}, size)})
	}
	var out []Range
	for i, p := range r.mustApply(c).Publish {
		if p.Status != StatusStored {
			r.t.Fatalf("publish %d: status %d", i, p.Status)
		}
		out = append(out, SingleRange(p.At.Seq, p.At.Totals, sizes[i]))
	}
	return out
}

func (r *replica) ack(sub uint64, ranges ...Range) {
	r.t.Helper()
	r.mustApply(Command{Ack: []Ack{{Sub: sub, Ranges: ranges}}})
}

func (r *replica) cursor(sub uint64) Cursor {
	r.t.Helper()
	c, ok := r.Cursor(sub)
	if !ok {
		r.t.Fatalf("subscription %d has no cursor", sub)
	}
	return c
}

// pending reads the seqs of a subscription's backlog from storage.
func (r *replica) pending(sub, from uint64) []uint64 {
	r.t.Helper()
	w, err := r.Pending(sub, from)
	if err != nil {
		r.t.Fatal(err)
	}
	var seqs []uint64
	for w.Next() {
		seqs = append(seqs, w.Message().Seq)
	}
	if err := w.Close(); err != nil {
		r.t.Fatal(err)
	}
	return seqs
}

// message reads a message with its payload.
func (r *replica) message(feed, seq uint64) Message {
	r.t.Helper()
	m, err := r.Message(feed, seq)
	if err != nil {
		r.t.Fatalf("message %d of feed %d: %v", seq, feed, err)
	}
	found, err := r.ReadPayloads([]Message{m})
	if err != nil || len(found) != 1 {
		r.t.Fatalf("message %d of feed %d: got %d payloads, %v", seq, feed, len(found), err)
	}
	return found[0]
}

// parts returns the sizes of the stored part records by parts ID, and checks that they are contiguous.
func (r *replica) parts() map[uint64][]int {
	r.t.Helper()
	all := make(map[uint64][]int)
	next := make(map[uint64]uint64)
	err := scan(r.state, keyPart, func(id, offset uint64, value []byte) error {
		p, _, err := storage.CutPointer(value)
		if offset != next[id] {
			r.t.Errorf("parts %d: record at offset %d, want %d", id, offset, next[id])
		}
		next[id] += uint64(p.Length)
		all[id] = append(all[id], int(p.Length))
		return err
	})
	if err != nil {
		r.t.Fatal(err)
	}
	return all
}

// over returns the range from the start of a to the end of b.
func over(a, b Range) Range {
	return Range{From: a.From, Through: b.Through, Before: a.Before, After: b.After}
}

func totals(messages, bytes uint64) Totals { return Totals{Messages: messages, Bytes: bytes} }

// SingleRange returns the range of one message, given its seq, the feed's totals including it, and its length in
// bytes.
func SingleRange(seq uint64, at Totals, bytes int) Range {
	return Range{From: seq, Through: seq, Before: at.Sub(Size(bytes)), After: at}
}

// trimmable returns the ranges that a whole sweep finds. It advances the sweep in the smallest steps.
func trimmable(m *Machine, feed uint64) (found []Range) {
	for s := (Sweep{Feed: feed, Through: math.MaxUint64}); !s.Done; {
		found, _ = m.Unneeded(&s, 1, found)
	}
	return found
}

// front returns the range up to a feed's lowest floor, including any holes, or false if it is empty.
func (r *replica) front(feed uint64) (Range, bool) {
	t, _ := r.Feed(feed)
	x := between(t.Trimmed, t.Floor)
	return x, x.After.Messages > x.Before.Messages
}
