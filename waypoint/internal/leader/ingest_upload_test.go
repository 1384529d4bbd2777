package leader

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// part uploads one part of that many bytes.
func (a *agent) part(upload, offset uint64, size int) {
	a.say(&rpc.UploadPart{Upload: upload, Offset: offset, Address: "news", Payload: partAt(offset, size)})
}

// partAt is what a large message has from an offset on: bytes that say where they belong.
func partAt(offset uint64, size int) []byte {
	b := make([]byte, 0, size+16)
	for at := offset &^ 7; at <= offset+uint64(size); at += 8 {
		b = binary.BigEndian.AppendUint64(b, at)
	}
	return b[offset%8:][:size]
}

// large publishes the beginning of a message whose rest was uploaded.
func (a *agent) large(upload, rest uint64, beginning string) {
	a.n++
	a.say(&rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: a.n, Address: "news", Payload: []byte(beginning), Upload: upload, TailSize: rest}}})
}

// TestALargeMessage shows the conversation: parts ahead, then the beginning; the beginning out, and the rest as it is asked for.
func TestALargeMessage(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{})
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		c.attach(sub, 1, 10)
		p.hear()
		c.hear()
		p.part(1, 0, 1000)
		p.want("upload 1 stored 1000")
		p.part(1, 1000, 500)
		p.want("upload 1 stored 1500")
		c.want()
		p.large(1, 1500, "head")
		p.want("answers through 1")
		c.want("deliver 1.1 #2 head+1500")
		if b := w.cursor(sub).Backlog; b != shard.Size(1504) {
			t.Errorf("backlog %v", b)
		}
		c.say(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Bytes: 1200})
		c.say(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Offset: 1200, Bytes: 1200})
		c.want("piece 1.1 #2 0+1200", "piece 1.1 #2 1200+300")
		if !bytes.Equal(c.pieces, partAt(0, 1500)) {
			t.Error("the pieces are not the message")
		}
		c.say(&rpc.Outcome{Sub: sub, Gen: 1, Items: []rpc.OutcomeItem{{Seq: 2, State: rpc.Accepted}}})
		time.Sleep(5 * time.Second)
		w.settle()
		if kept := w.topicOf("news").Stored; kept != (shard.Totals{}) {
			t.Errorf("%v is kept that nobody needs", kept)
		}
	})
}

// TestG05AnUploadOutlivesItsLeader: the next one knows how far it is, answers what comes again, and takes the rest.
func TestG05AnUploadOutlivesItsLeader(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{})
		p := w.agent("r1", 1)
		p.part(1, 0, 100)
		w.raft.set(func(f *fakeRaft) { f.hold = true })
		p.part(1, 100, 100)
		p.want("welcome lane 1 last 0", "upload 1 stored 100") // the second is not committed
		w.raft.release()
		w.restart()
		p = w.reopen(p)
		p.say(&pb.ActiveUploads{Uploads: []uint64{1}})
		p.part(1, 100, 100)
		p.part(1, 200, 100)
		p.want("welcome lane 1 last 0", "upload 1 stored 200", "upload 1 stored 300")
		p.large(1, 300, "head")
		p.want("answers through 1")
		w.restart()
		c := w.agent("r2", 1)
		c.attach(sub, 1, 10)
		c.want("welcome lane 2 last 0", "attached 1.1 backlog 1", "deliver 1.1 #2 head+300")
		// What a router holds it may ask for at any leader, and before that has looked up what it holds.
		w.restart()
		c = w.reopen(c)
		c.say(&pb.Attach{Sub: sub, Gen: 1, Credit: 10, Unacked: []*pb.UnackedDelivery{{Seq: 2}}}, &pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Offset: 50, Bytes: 1000})
		c.want("welcome lane 2 last 0", "attached 1.1 backlog 1", "piece 1.1 #2 50+250")
		if !bytes.Equal(c.pieces, partAt(50, 250)) {
			t.Error("the pieces are not the message")
		}
	})
}

// TestG07ALargeMessageIsAdmittedWithItsFirstPart, or refused with it; what is admitted no limit and no pressure refuses later.
func TestG07ALargeMessageIsAdmittedWithItsFirstPart(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		w.start("news", model.Limits{MaxMessages: 1, Overflow: model.OverflowReject})
		p := w.agent("r1", 1)
		p.part(1, 0, 100)
		p.hear()
		p.publish("news", "small")
		p.want("answers through 1", "topics refusing news(s1 1/1)")
		p.part(2, 0, 100)
		p.part(2, 100, 100) // was on its way
		p.want("upload 2 refused(limit)", "upload 2 refused(canceled)")
		set := func(level rpc.Level, reason model.Reason) {
			w.pressure.Store(&rpc.Pressure{Level: level, Reason: reason})
		}
		set(rpc.LevelFull, model.ReasonMemory)
		p.part(3, 0, 100)
		p.part(1, 100, 100)
		p.want("topics pressure full(memory, 1000 ms)", "upload 3 refused(memory)", "upload 1 stored 200")
		p.large(1, 200, "head")
		p.want("answers through 2")
		set(rpc.LevelOK, 0)
		w.start("other", model.Limits{})
		// Only where the disk is full an upload goes no further, and gives back what it has taken.
		p.hear()
		p.say(&rpc.UploadPart{Upload: 4, Address: "other", Payload: make([]byte, 100)})
		p.want("topics", "upload 4 stored 100")
		set(rpc.LevelFull, model.ReasonDisk)
		p.part(4, 100, 100)
		p.want("topics pressure full(disk, 1000 ms)", "upload 4 refused(disk)")
		if n, bytes := w.machine.UploadUsage(); n != 0 {
			t.Errorf("%d uploads of %d bytes are left", n, bytes)
		}
	})
}

// TestALimitRefusesALargeMessageByItself: nobody has been refused before, and there is room for less than the first part.
func TestALimitRefusesALargeMessageByItself(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		w.start("news", model.Limits{MaxBytes: 1000, Overflow: model.OverflowReject})
		p := w.agent("r1", 1)
		p.publishN("news", 1, 930)
		p.hear()
		p.part(1, 0, 1000)
		p.want("topics refusing news(s1 994/1000)", "upload 1 refused(limit)")
		if n := w.raft.count(); w.cursor(1).Backlog.Messages != 1 || len(w.raft.all()[n-1].Part) != 0 {
			t.Error("something of it was kept")
		}
	})
}

// TestUploadsThatNobodyWantsAreDropped, also those that are in the command in flight or wait for one when that is said.
func TestUploadsThatNobodyWantsAreDropped(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		p, other := w.agent("r1", 1), w.agent("r2", 1)
		other.part(1, 0, 7)
		p.part(1, 0, 100)
		p.part(2, 0, 100)
		p.hear()
		w.raft.set(func(f *fakeRaft) { f.hold = true })
		p.part(3, 0, 100) // in flight
		p.part(3, 100, 100)
		p.part(4, 0, 100)
		p.say(&pb.ActiveUploads{Uploads: []uint64{2, 4}})
		p.part(5, 0, 100)
		w.raft.release()
		if got := fmt.Sprint(w.machine.Uploads(p.lane), w.machine.Uploads(other.lane)); got != "[{2 100} {4 100} {5 100}] [{1 7}]" {
			t.Errorf("uploads %s", got)
		}
		p.want("upload 3 stored 100", "upload 4 stored 100", "upload 5 stored 100")
		if s := w.leader.Status(); s.QueuedBytes != 0 {
			t.Errorf("%d bytes wait", s.QueuedBytes)
		}
		// In a session that begins with none, nothing is left of the last one.
		p = w.reopen(p)
		p.say(&pb.ActiveUploads{})
		w.settle()
		if list := w.machine.Uploads(p.lane); len(list) != 0 {
			t.Errorf("uploads %v", list)
		}
	})
}

// TestUploadsGoWithTheirLane when its router does not come back.
func TestUploadsGoWithTheirLane(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		p := w.agent("r1", 1)
		p.part(1, 0, 100)
		p.lost()
		time.Sleep(9 * time.Minute)
		w.settle()
		if n, _ := w.machine.UploadUsage(); n != 1 {
			t.Errorf("%d uploads after 9 minutes", n)
		}
		time.Sleep(2 * time.Minute)
		w.settle()
		if n, _ := w.machine.UploadUsage(); n != 0 {
			t.Errorf("%d uploads of a lane that is forgotten", n)
		}
	})
}

// TestAPublishThatIsNotWholeIsRefused, never kept as if it were; and its router, which is wrong, is not reset for it: the next session would
// begin with the same publish.
func TestAPublishThatIsNotWholeIsRefused(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{MaxMessages: 2})
		p := w.agent("r1", 1)
		p.part(1, 0, 100)
		p.part(2, 0, 100)
		p.hear()
		p.large(1, 101, "less")
		p.large(1, 100, "none")
		p.large(0, 1<<63, "no upload")
		p.want("answers through 1 refused 1(canceled)", "answers through 2 refused 2(canceled)", "answers through 3 refused 3(canceled)")
		item := rpc.PublishItem{StreamSeq: 4, Address: "news", Payload: []byte("head"), Upload: 2, TailSize: 100}
		again := item
		again.StreamSeq = 5
		p.n = 5
		p.say(&rpc.PublishBatch{Items: []rpc.PublishItem{item, again}})
		p.want("answers through 5 refused 5(canceled)")
		p.publish("news", "6", "7", "8")
		p.want("answers through 8")
		if cur := w.cursor(sub); cur.Backlog.Messages != 2 || cur.Dropped != shard.Size(104).Add(shard.Size(1)) {
			t.Errorf("cursor %+v", cur)
		}
	})
}

// TestAMissingPartResetsTheSession: its agent says again what it has, in order.
func TestAMissingPartResetsTheSession(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		p := w.agent("r1", 1)
		p.part(1, 0, 100)
		p.part(1, 200, 100)
		if why := p.why(); !strings.Contains(why, "gap in") {
			t.Errorf("ended with %q", why)
		}
		p = w.agent("r2", 1)
		p.part(1, 0, rpc.MaxPartBytes+1)
		if p.why() == "" {
			t.Error("a part may be as large as it likes")
		}
	})
}

// TestPartsAndPublishesShareCommands: neither a large upload nor a flood of publishes holds up the other, and uploads take turns.
func TestPartsAndPublishesShareCommands(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		w.start("news", model.Limits{})
		p, q, x := w.agent("r1", 1), w.agent("r2", 1), w.agent("r3", 1)
		w.raft.set(func(f *fakeRaft) { f.hold = true })
		x.publish("news", "first")
		const parts = 16
		for i := range uint64(parts) {
			p.part(1, i*rpc.MaxPartBytes, rpc.MaxPartBytes)
		}
		q.part(1, 0, rpc.MaxPartBytes)
		x.publish("news", "small")
		before := w.raft.count()
		w.raft.release()
		list := w.raft.all()[before+1:]
		if first, second := list[0], list[1]; len(first.Publish) != 1 || len(first.Part) != 1 || len(second.Part) != 1 || first.Part[0].Stream == second.Part[0].Stream {
			t.Errorf("the first command has %d publishes and %d parts, the next one %d", len(first.Publish), len(first.Part), len(second.Part))
		}
		if n := len(list); n > parts+1 {
			t.Errorf("%d commands for %d parts", n, parts+1)
		}
		w.raft.set(func(f *fakeRaft) { f.hold = true })
		x.publish("news", "second")
		x.publishN("news", 5000, 1000)
		for i := range uint64(4) {
			p.part(2, i*rpc.MaxPartBytes, rpc.MaxPartBytes)
		}
		before = w.raft.count()
		w.raft.release()
		for i, c := range w.raft.all()[before+1:][:4] {
			if len(c.Part) != 1 || len(c.Publish) < 900 {
				t.Errorf("command %d has %d publishes and %d parts", i, len(c.Publish), len(c.Part))
			}
		}
	})
}

// TestG07PartsThatWaitAreCounted like publishes: to what a session may have waiting, and to the node's memory.
func TestG07PartsThatWaitAreCounted(t *testing.T) {
	inWorld(t, func(c *Config) { c.InboxBytes = 4 * rpc.MaxPartBytes }, func(t *testing.T, w *world) {
		p := w.agent("r1", 1)
		w.raft.set(func(f *fakeRaft) { f.hold = true })
		p.part(1, 0, 1) // in flight
		for i := range uint64(3) {
			p.part(2+i, 0, rpc.MaxPartBytes)
		}
		pass(t, w)
		if waits := w.leader.Status().QueuedBytes; waits < 3*rpc.MaxPartBytes || waits != w.memory.Used() {
			t.Errorf("%d bytes wait, the node counts %d", waits, w.memory.Used())
		}
		p.say(&pb.ActiveUploads{Uploads: []uint64{1, 4}})
		if waits := w.leader.Status().QueuedBytes; waits > rpc.MaxPartBytes+100 {
			t.Errorf("%d bytes wait after two uploads were given up", waits)
		}
		p.part(4, rpc.MaxPartBytes, rpc.MaxPartBytes)
		p.part(4, 2*rpc.MaxPartBytes, rpc.MaxPartBytes)
		if why := p.why(); why != "" {
			t.Fatalf("the session has ended: %s", why)
		}
		p.part(4, 3*rpc.MaxPartBytes, rpc.MaxPartBytes)
		if why := p.why(); !strings.Contains(why, "too many queued publishes") {
			t.Errorf("the session has ended: %q", why)
		}
		w.raft.release()
		if used := w.memory.Used(); used != 0 {
			t.Errorf("the node counts %d bytes of nobody", used)
		}
	})
}

// TestG07ALargeMessageTakesLittleMemory: 100 MiB come in and go out through a leader, and little of it is there at any time.
func TestG07ALargeMessageTakesLittleMemory(t *testing.T) {
	if testing.Short() {
		t.Skip("writes 100 MiB")
	}
	const size, bound = 100 << 20, 16 << 20
	onDisk := func(c *storage.Config) {
		c.Dir, c.FS = t.TempDir(), storage.FS{}
		c.LogMemory, c.StateMemory, c.Cache = 4<<20, 4<<20, 1<<20 // with the race detector the database's memory is on the heap, too
	}
	inWorldOn(t, onDisk, nil, func(t *testing.T, w *world) {
		used := func() uint64 {
			w.raft.set(func(f *fakeRaft) { f.entries = nil })
			runtime.GC()
			var m runtime.MemStats
			runtime.ReadMemStats(&m)
			return m.HeapAlloc
		}
		sub := w.start("news", model.Limits{})
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		c.attach(sub, 1, 10)
		before, most := used(), uint64(0)
		for at := uint64(0); at < size; at += rpc.MaxPartBytes {
			p.part(1, at, rpc.MaxPartBytes)
			if at%(8<<20) == 0 {
				most = max(most, used())
			}
		}
		p.large(1, size, "head")
		c.hear()
		for at := uint64(0); at < size; at += rpc.MaxFetchBytes {
			c.pieces = nil
			c.say(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Offset: at, Bytes: rpc.MaxFetchBytes})
			if !bytes.Equal(c.pieces, partAt(at, rpc.MaxFetchBytes)) {
				t.Fatalf("the pieces from %d on are not the message", at)
			}
			if at%(8<<20) == 0 {
				most = max(most, used())
			}
		}
		t.Logf("%d KiB more than before", (int64(most)-int64(before))>>10)
		if most > before+bound {
			t.Errorf("%d MiB were in memory", (most-before)>>20)
		}
	})
}
