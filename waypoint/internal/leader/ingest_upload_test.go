package leader

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// uploadPart describes one part of a large message. offset and size are in bytes.
type uploadPart struct {
	upload, offset uint64
	size           int
}

// sendPart uploads one part of size bytes.
func (a *fakeClient) sendPart(p uploadPart) {
	a.send(&rpc.UploadPart{Upload: p.upload, Offset: p.offset, Address: "news", Payload: partAt(p.offset, p.size)})
}

// partAt returns size bytes of the test tail from offset on. The bytes encode their own offsets.
func partAt(offset uint64, size int) []byte {
	b := make([]byte, 0, size+16)
	for at := offset &^ 7; at <= offset+uint64(size); at += 8 {
		b = binary.BigEndian.AppendUint64(b, at)
	}
	return b[offset%8:][:size]
}

// uploadHead describes the head of a large message, whose tail has tailSize bytes.
type uploadHead struct {
	upload, tailSize uint64
	body             string
}

// publishHead publishes the head of a message whose tail was uploaded.
func (a *fakeClient) publishHead(h uploadHead) {
	a.n++
	a.send(&rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: a.n, Address: "news",
		Payload: []byte(h.body), Upload: h.upload, TailSize: h.tailSize}}})
}

// A large message is uploaded in parts and then published. It is delivered as its head, and its tail is fetched.
func TestLargeMessageIsUploadedAndFetchedInParts(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 10})
		p.receive()
		c.receive()
		p.sendPart(uploadPart{upload: 1, offset: 0, size: 1000})
		p.want("upload 1 stored 1000")
		p.sendPart(uploadPart{upload: 1, offset: 1000, size: 500})
		p.want("upload 1 stored 1500")
		c.want()
		p.publishHead(uploadHead{upload: 1, tailSize: 1500, body: "head"})
		p.want("ack through 1")
		c.want("deliver 1.1 #2 head+1500")
		if b := ts.cursor(sub).Backlog; b != shard.Size(1504) {
			t.Errorf("unexpected backlog %v", b)
		}
		c.send(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Bytes: 1200})
		c.send(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Offset: 1200, Bytes: 1200})
		c.want("chunk 1.1 #2 0+1200", "chunk 1.1 #2 1200+300")
		if !bytes.Equal(c.tail, partAt(0, 1500)) {
			t.Error("the fetched tail differs from the uploaded one")
		}
		c.send(&rpc.Outcome{Sub: sub, Gen: 1, Items: []rpc.OutcomeItem{{Seq: 2, State: rpc.Accepted}}})
		time.Sleep(5 * time.Second)
		ts.wait()
		if stored := ts.feedOf("news").Stored; stored != (shard.Totals{}) {
			t.Errorf("%v is still stored after the acknowledgement", stored)
		}
	})
}

// A new leader acknowledges repeated parts and continues the upload.
func TestG05UploadSurvivesFailover(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p := ts.connect("r1", 1)
		p.sendPart(uploadPart{upload: 1, offset: 0, size: 100})
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		p.sendPart(uploadPart{upload: 1, offset: 100, size: 100})
		p.want("welcome stream 1 last 0", "upload 1 stored 100") // the second part is not committed
		ts.raft.release()
		ts.restart()
		p = ts.reconnect(p)
		p.send(&pb.ActiveUploads{Uploads: []uint64{1}})
		p.sendPart(uploadPart{upload: 1, offset: 100, size: 100})
		p.sendPart(uploadPart{upload: 1, offset: 200, size: 100})
		p.want("welcome stream 1 last 0", "upload 1 stored 200", "upload 1 stored 300")
		p.publishHead(uploadHead{upload: 1, tailSize: 300, body: "head"})
		p.want("ack through 1")
		ts.restart()
		c := ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 10})
		c.want("welcome stream 2 last 0", "attached 1.1 backlog 1", "deliver 1.1 #2 head+300")
		// A router may fetch from any leader, even before its link is reconciled.
		ts.restart()
		c = ts.reconnect(c)
		c.send(&pb.Attach{Sub: sub, Gen: 1, Credit: 10, Unacked: []*pb.UnackedDelivery{{Seq: 2}}},
			&pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Offset: 50, Bytes: 1000})
		c.want("welcome stream 2 last 0", "attached 1.1 backlog 1", "chunk 1.1 #2 50+250")
		if !bytes.Equal(c.tail, partAt(50, 250)) {
			t.Error("the fetched tail differs from the uploaded one")
		}
	})
}

// A large message is admitted or refused with its first part. Limits and memory pressure do not refuse it later.
func TestG07UploadIsAdmittedWithFirstPart(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.subscribe("news", model.Limits{MaxMessages: 1, Overflow: model.OverflowReject})
		p := ts.connect("r1", 1)
		p.sendPart(uploadPart{upload: 1, offset: 0, size: 100})
		p.receive()
		p.publish("news", "small")
		p.want("ack through 1", "addresses refusing news(s1 1/1)")
		p.sendPart(uploadPart{upload: 2, offset: 0, size: 100})
		p.sendPart(uploadPart{upload: 2, offset: 100, size: 100}) // sent before the refusal arrived
		p.want("upload 2 refused(limit)", "upload 2 refused(canceled)")
		set := func(level rpc.Level, reason model.Reason) {
			ts.pressure.Store(&rpc.Pressure{Level: level, Reason: reason})
		}
		set(rpc.LevelFull, model.ReasonMemory)
		p.sendPart(uploadPart{upload: 3, offset: 0, size: 100})
		p.sendPart(uploadPart{upload: 1, offset: 100, size: 100})
		p.want("addresses pressure full(memory, 1000 ms)", "upload 3 refused(memory)", "upload 1 stored 200")
		p.publishHead(uploadHead{upload: 1, tailSize: 200, body: "head"})
		p.want("ack through 2")
		set(rpc.LevelOK, 0)
		ts.subscribe("other", model.Limits{})
		// Only a full disk aborts an admitted upload, which frees its space.
		p.receive()
		p.send(&rpc.UploadPart{Upload: 4, Address: "other", Payload: make([]byte, 100)})
		p.want("addresses", "upload 4 stored 100")
		set(rpc.LevelFull, model.ReasonDisk)
		p.sendPart(uploadPart{upload: 4, offset: 100, size: 100})
		p.want("addresses pressure full(disk, 1000 ms)", "upload 4 refused(disk)")
		if n, bytes := ts.machine.UploadUsage(); n != 0 {
			t.Errorf("%d uploads of %d bytes remain, want none", n, bytes)
		}
	})
}

// A first part that does not fit is refused. It makes the feed refuse, unless it could never fit.
func TestFirstPartReachesLimit(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.subscribe("news", model.Limits{MaxBytes: 1000, Overflow: model.OverflowReject})
		p := ts.connect("r1", 1)
		p.publishN("news", bodySet{count: 1, size: 930})
		p.receive()
		p.sendPart(uploadPart{upload: 1, offset: 0, size: 1000})
		p.want("upload 1 refused(size)")
		p.sendPart(uploadPart{upload: 2, offset: 0, size: 500})
		p.want("addresses refusing news(s1 994/1000)", "upload 2 refused(limit)")
		if n := ts.raft.count(); ts.cursor(1).Backlog.Messages != 1 || len(ts.raft.all()[n-1].Part) != 0 {
			t.Error("the refused part was stored")
		}
	})
}

// The size of a streamed message is known only at its publish. If it exceeds max-bytes, it costs no other message.
func TestG06OversizedUploadCostsOnlyItself(t *testing.T) {
	for overflow, answer := range map[model.Overflow]string{
		model.OverflowDropOldest: "ack through 2",
		model.OverflowSuspend:    "ack through 2",
		model.OverflowReject:     "ack through 2 refused 2(size s1 1268/1000)",
	} {
		withShard(t, nil, func(t *testing.T, ts *testShard) {
			sub := ts.subscribe("news", model.Limits{MaxBytes: 1000, Overflow: overflow})
			p := ts.connect("r1", 1)
			p.publishN("news", bodySet{count: 1, size: 10})
			p.sendPart(uploadPart{upload: 1, offset: 0, size: 600})
			p.sendPart(uploadPart{upload: 1, offset: 600, size: 600})
			p.receive()
			p.publishHead(uploadHead{upload: 1, tailSize: 1200, body: "head"})
			p.want(answer)
			p.publishN("news", bodySet{count: 1, size: 10})
			p.want("ack through 3")
			if backlog := ts.cursor(sub).Backlog; backlog != shard.Size(10).Add(shard.Size(10)) {
				t.Errorf("%v: the backlog is %v, want the two small messages", overflow, backlog)
			}
			if n, _ := ts.machine.UploadUsage(); n != 0 {
				t.Errorf("%v: %d uploads remain, want none", overflow, n)
			}
		})
	}
}

// ActiveUploads aborts all other uploads, including those with parts that are queued or in flight.
func TestUnlistedUploadsAreAborted(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		p, other := ts.connect("r1", 1), ts.connect("r2", 1)
		other.sendPart(uploadPart{upload: 1, offset: 0, size: 7})
		p.sendPart(uploadPart{upload: 1, offset: 0, size: 100})
		p.sendPart(uploadPart{upload: 2, offset: 0, size: 100})
		p.receive()
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		p.sendPart(uploadPart{upload: 3, offset: 0, size: 100}) // in flight
		p.sendPart(uploadPart{upload: 3, offset: 100, size: 100})
		p.sendPart(uploadPart{upload: 4, offset: 0, size: 100})
		p.send(&pb.ActiveUploads{Uploads: []uint64{2, 4}})
		p.sendPart(uploadPart{upload: 5, offset: 0, size: 100})
		ts.raft.release()
		if got := fmt.Sprint(ts.machine.Uploads(p.stream), ts.machine.Uploads(other.stream)); got != "[{2 100} {4 100} {5 100}] [{1 7}]" {
			t.Errorf("unexpected uploads %s", got)
		}
		p.want("upload 3 stored 100", "upload 4 stored 100", "upload 5 stored 100")
		if s := ts.leader.Status(); s.QueuedBytes != 0 {
			t.Errorf("unexpected queue size of %d bytes", s.QueuedBytes)
		}
		// A new session that lists no uploads aborts those of the previous one.
		p = ts.reconnect(p)
		p.send(&pb.ActiveUploads{})
		ts.wait()
		if list := ts.machine.Uploads(p.stream); len(list) != 0 {
			t.Errorf("got uploads %v, want none", list)
		}
	})
}

// The uploads of a router that never returns are deleted with its stream.
func TestUploadsExpireWithStream(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		p := ts.connect("r1", 1)
		p.sendPart(uploadPart{upload: 1, offset: 0, size: 100})
		p.disconnect()
		time.Sleep(9 * time.Minute)
		ts.wait()
		if n, _ := ts.machine.UploadUsage(); n != 1 {
			t.Errorf("got %d uploads after 9 minutes, want 1", n)
		}
		time.Sleep(2 * time.Minute)
		ts.wait()
		if n, _ := ts.machine.UploadUsage(); n != 0 {
			t.Errorf("got %d uploads after the stream expired, want 0", n)
		}
	})
}

func TestUploadsOfARestartedRouterAreDeletedBeforeTheTimeout(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.connect("restarted", 1).sendPart(uploadPart{upload: 1, offset: 0, size: 100})
		ts.connect("away", 2).sendPart(uploadPart{upload: 1, offset: 0, size: 200})
		ts.wait()
		ts.restart()
		ts.connect("restarted", 2).sendPart(uploadPart{upload: 1, offset: 0, size: 400})
		ts.connect("away", 1) // an older process proves nothing about the newer one
		time.Sleep(time.Minute)
		ts.wait()
		if n, bytes := ts.machine.UploadUsage(); n != 2 || bytes != 200+400 {
			t.Errorf("got %d uploads of %d bytes, want those of the absent router and of the new process", n, bytes)
		}
	})
}

// A publish that refers to an incomplete upload is refused. The session stays open, because the next one would start
// with the same publish.
func TestIncompleteUploadIsRefused(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 2})
		p := ts.connect("r1", 1)
		p.sendPart(uploadPart{upload: 1, offset: 0, size: 100})
		p.sendPart(uploadPart{upload: 2, offset: 0, size: 100})
		p.receive()
		p.publishHead(uploadHead{upload: 1, tailSize: 101, body: "less"})
		p.publishHead(uploadHead{upload: 1, tailSize: 100, body: "none"})
		p.publishHead(uploadHead{upload: 0, tailSize: 1 << 63, body: "no upload"})
		p.want("ack through 1 refused 1(canceled)", "ack through 2 refused 2(canceled)", "ack through 3 refused 3(canceled)")
		item := rpc.PublishItem{StreamSeq: 4, Address: "news", Payload: []byte("head"), Upload: 2, TailSize: 100}
		again := item
		again.StreamSeq = 5
		p.n = 5
		p.send(&rpc.PublishBatch{Items: []rpc.PublishItem{item, again}})
		p.want("ack through 5 refused 5(canceled)")
		p.publish("news", "6", "7", "8")
		p.want("ack through 8")
		if cur := ts.cursor(sub); cur.Backlog.Messages != 2 || cur.Dropped != shard.Size(104).Add(shard.Size(1)) {
			t.Errorf("unexpected cursor %+v", cur)
		}
	})
}

// A gap in an upload or an oversized part resets the session.
func TestUploadGapResetsSession(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		p := ts.connect("r1", 1)
		p.sendPart(uploadPart{upload: 1, offset: 0, size: 100})
		p.sendPart(uploadPart{upload: 1, offset: 200, size: 100})
		if reason := p.closeReason(); !strings.Contains(reason, "gap in") {
			t.Errorf("unexpected close reason %q", reason)
		}
		p = ts.connect("r2", 1)
		p.sendPart(uploadPart{upload: 1, offset: 0, size: rpc.MaxPartBytes + 1})
		if p.closeReason() == "" {
			t.Error("an oversized part did not close the session")
		}
	})
}

// Uploads and publishes do not starve each other, and uploads are served round-robin.
func TestPartsAndPublishesShareCommands(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.subscribe("news", model.Limits{})
		p, q, x := ts.connect("r1", 1), ts.connect("r2", 1), ts.connect("r3", 1)
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		x.publish("news", "first")
		const parts = 16
		for i := range uint64(parts) {
			p.sendPart(uploadPart{upload: 1, offset: i * rpc.MaxPartBytes, size: rpc.MaxPartBytes})
		}
		q.sendPart(uploadPart{upload: 1, offset: 0, size: rpc.MaxPartBytes})
		x.publish("news", "small")
		before := ts.raft.count()
		ts.raft.release()
		list := ts.raft.all()[before+1:]
		if first := list[0]; len(first.Publish) != 1 || len(first.Part) != 4 || first.Part[0].Stream == first.Part[1].Stream {
			t.Errorf("the first command has %d publishes and %d parts; want 1 and 4, the first two from different uploads",
				len(first.Publish), len(first.Part))
		}
		if n := len(list); n > parts/4+1 {
			t.Errorf("got %d commands for %d parts", n, parts+1)
		}
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		x.publish("news", "second")
		x.publishN("news", bodySet{count: 5000, size: 1000})
		for i := range uint64(4) {
			p.sendPart(uploadPart{upload: 2, offset: i * rpc.MaxPartBytes, size: rpc.MaxPartBytes})
		}
		before = ts.raft.count()
		ts.raft.release()
		for i, c := range ts.raft.all()[before+1:][:4] {
			if len(c.Part) != 1 || len(c.Publish) < 900 {
				t.Errorf("command %d has %d publishes and %d parts", i, len(c.Publish), len(c.Part))
			}
		}
	})
}

// Queued parts count toward the session's limit and the node's memory, as publishes do.
func TestG07QueuedPartsAreCounted(t *testing.T) {
	withShard(t, func(c *Config) { c.InboxBytes = 4 * rpc.MaxPartBytes }, func(t *testing.T, ts *testShard) {
		p := ts.connect("r1", 1)
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		p.sendPart(uploadPart{upload: 1, offset: 0, size: 1}) // in flight
		for i := range uint64(3) {
			p.sendPart(uploadPart{upload: 2 + i, offset: 0, size: rpc.MaxPartBytes})
		}
		waitForTick(t, ts)
		if waits := ts.leader.Status().QueuedBytes; waits < 3*rpc.MaxPartBytes || waits != ts.memory.Used() {
			t.Errorf("%d bytes are queued, and the node counts %d", waits, ts.memory.Used())
		}
		p.send(&pb.ActiveUploads{Uploads: []uint64{1, 4}})
		if waits := ts.leader.Status().QueuedBytes; waits > rpc.MaxPartBytes+100 {
			t.Errorf("%d bytes are queued after two uploads were aborted", waits)
		}
		p.sendPart(uploadPart{upload: 4, offset: rpc.MaxPartBytes, size: rpc.MaxPartBytes})
		p.sendPart(uploadPart{upload: 4, offset: 2 * rpc.MaxPartBytes, size: rpc.MaxPartBytes})
		if reason := p.closeReason(); reason != "" {
			t.Fatalf("the session was closed: %s", reason)
		}
		p.sendPart(uploadPart{upload: 4, offset: 3 * rpc.MaxPartBytes, size: rpc.MaxPartBytes})
		if reason := p.closeReason(); !strings.Contains(reason, "too many queued publishes") {
			t.Errorf("unexpected close reason %q", reason)
		}
		ts.raft.release()
		if used := ts.memory.Used(); used != 0 {
			t.Errorf("the node counts %d bytes after the session ended", used)
		}
	})
}

// A message of 100 MiB passes through the leader without ever being in memory.
func TestG07LargeMessageUsesLittleMemory(t *testing.T) {
	testenv.SoakOnly(t)
	const size, bound = 100 << 20, 16 << 20
	onDisk := func(c *storage.Config) {
		c.Dir, c.FS = t.TempDir(), storage.FS{}
		c.StateMemory, c.Cache = 4<<20, 1<<20 // with the race detector, Pebble's memory is on the Go heap
	}
	withShardOn(t, onDisk, nil, func(t *testing.T, ts *testShard) {
		used := func() uint64 {
			ts.raft.set(func(f *fakeRaft) { f.entries = nil })
			runtime.GC()
			var m runtime.MemStats
			runtime.ReadMemStats(&m)
			return m.HeapAlloc
		}
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 10})
		before, peak := used(), uint64(0)
		for at := uint64(0); at < size; at += rpc.MaxPartBytes {
			p.sendPart(uploadPart{upload: 1, offset: at, size: rpc.MaxPartBytes})
			if at%(8<<20) == 0 {
				peak = max(peak, used())
			}
		}
		p.publishHead(uploadHead{upload: 1, tailSize: size, body: "head"})
		c.receive()
		for at := uint64(0); at < size; at += rpc.MaxFetchBytes {
			c.receive() // the fake client would otherwise keep every chunk
			c.tail = nil
			c.send(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Offset: at, Bytes: rpc.MaxFetchBytes})
			if !bytes.Equal(c.tail, partAt(at, rpc.MaxFetchBytes)) {
				t.Fatalf("the tail fetched from offset %d differs from the uploaded one", at)
			}
			if at%(8<<20) == 0 {
				peak = max(peak, used())
			}
		}
		t.Logf("the heap grew by %d KiB", (int64(peak)-int64(before))>>10)
		if peak > before+bound {
			t.Errorf("the heap grew by %d MiB, want at most 16", (peak-before)>>20)
		}
	})
}
