package leader

import (
	"bytes"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// largeUpload describes a message whose tail consists of parts of the maximum size.
type largeUpload struct {
	upload uint64
	parts  int
}

// uploadLarge publishes a message with parts of the maximum size and returns the size of its tail.
func (a *fakeClient) uploadLarge(u largeUpload) uint64 {
	tailSize := uint64(0)
	for range u.parts {
		a.sendPart(uploadPart{upload: u.upload, offset: tailSize, size: rpc.MaxPartBytes})
		tailSize += rpc.MaxPartBytes
	}
	a.publishHead(uploadHead{upload: u.upload, tailSize: tailSize, body: "head"})
	return tailSize
}

// A fetch is answered in chunks of at most one part, up to the end of the range or of the message.
func TestFetchReturnsChunks(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 1})
		tailSize := p.uploadLarge(largeUpload{upload: 1, parts: 2})
		wantSeqs(t, c, "2")
		c.send(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Bytes: 300_000})
		c.send(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Offset: 300_000, Bytes: 300_000})
		c.want("chunk 1.1 #2 0+262144", "chunk 1.1 #2 262144+37856", "chunk 1.1 #2 300000+224288")
		if !bytes.Equal(c.tail, partAt(0, int(tailSize))) {
			t.Error("the fetched tail differs from the uploaded one")
		}
	})
}

// A fetch reports "gone" for a deleted message and for a link that the session does not have.
func TestFetchReportsGoneForADroppedMessageOrUnknownLink(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 2, MaxInFlight: 2})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 2})
		p.uploadLarge(largeUpload{upload: 1, parts: 2})
		p.publish("news", "small")
		d := wantSeqs(t, c, "2 3")
		c.send(&pb.FetchTail{Sub: sub, Gen: 2, Seq: 2, Bytes: 10})
		c.send(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Bytes: 10})
		c.want("chunk 1.2 #2 gone", "chunk 1.1 #2 0+10")
		ts.setLimits(sub, model.Limits{MaxBytes: 1000, MaxInFlight: 2})
		time.Sleep(5 * time.Second)
		ts.wait()
		c.receive()
		c.send(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Offset: 10, Bytes: 10})
		c.want("chunk 1.1 #2 gone")
		c.accept(onLink{sub: sub, gen: 1}, d...)
		c.want("ignored 1.1 2", "committed 1.1 3")
		// After a takeover, the old link can fetch nothing.
		other := ts.connect("r3", 1)
		other.attach(attachment{sub: sub, gen: 2, credit: 1})
		c.want("ended 1.1 amqp:link:stolen")
		c.send(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 3, Bytes: 10})
		c.want("chunk 1.1 #3 gone")
	})
}

// With memory for only two reads, many fetching links and a replay all finish.
func TestFetchesShareReadBudget(t *testing.T) {
	withShard(t, func(c *Config) { c.ReadBytes, c.CacheBytes = 2*message.ChunkBytes, 1 }, func(t *testing.T, ts *testShard) {
		p := ts.connect("r1", 1)
		replay := ts.subscribe("news", model.Limits{})
		var subs []uint64
		for range 10 {
			subs = append(subs, ts.subscribe("news", model.Limits{}))
		}
		tailSize := p.uploadLarge(largeUpload{upload: 1, parts: 8})
		p.publishN("news", bodySet{count: 900, size: 1000})
		var agents []*fakeClient
		for range subs {
			agents = append(agents, ts.connect("r"+string(rune('a'+len(agents))), 1))
		}
		for i, a := range agents {
			a.attach(attachment{sub: subs[i], gen: 1, credit: 1})
			a.receive()
		}
		c := ts.connect("r2", 1)
		list := []rpc.Message{&pb.Attach{Sub: replay, Gen: 1, Credit: 2000}}
		for i, a := range agents {
			ts.server.receive(a.s, []rpc.Message{&pb.FetchTail{Sub: subs[i], Gen: 1, Seq: 2, Bytes: rpc.MaxFetchBytes},
				&pb.FetchTail{Sub: subs[i], Gen: 1, Seq: 2, Offset: rpc.MaxFetchBytes, Bytes: rpc.MaxFetchBytes}})
		}
		c.send(list...)
		if n := len(c.deliveries()); n != 901 {
			t.Errorf("%d deliveries", n)
		}
		for i, a := range agents {
			a.receive()
			if !bytes.Equal(a.tail, partAt(0, int(tailSize))) {
				t.Errorf("link %d got a wrong tail of %d bytes", i, len(a.tail))
			}
		}
		if s := ts.leader.Status(); s.ReadBytes != 0 {
			t.Errorf("got %d reserved read bytes, want 0", s.ReadBytes)
		}
	})
}

func TestG14TailsAndBacklogsTakeTurnsWhileReadMemoryIsShort(t *testing.T) {
	withShard(t, oneSlowRead, func(t *testing.T, ts *testShard) {
		const parts = 20
		// With two of each kind, both a tail and a backlog are waiting whenever memory becomes free.
		subs := []uint64{ts.subscribe("news", model.Limits{}), ts.subscribe("news", model.Limits{})}
		fetchers := []*fakeClient{ts.connect("r1", 1), ts.connect("r2", 1)}
		tailSize := ts.connect("publisher", 1).uploadLarge(largeUpload{upload: 1, parts: parts})
		for i, fetcher := range fetchers {
			fetcher.attach(attachment{sub: subs[i], gen: 1, credit: 1})
		}
		ts.sleep(time.Second)
		competitor := ts.competeForReads()

		for i, fetcher := range fetchers {
			wantSeqs(t, fetcher, "2")
			for offset := uint64(0); offset < tailSize; offset += rpc.MaxFetchBytes {
				fetcher.send(&pb.FetchTail{Sub: subs[i], Gen: 1, Seq: 2, Offset: offset, Bytes: rpc.MaxFetchBytes})
			}
		}
		ts.sleep(20 * readTime)

		for i, fetcher := range fetchers {
			fetcher.receive()
			if got := len(fetcher.tail) / rpc.MaxPartBytes; got < 4 {
				t.Errorf("tail %d got %d of 20 reads, want about 5", i, got)
			}
		}
		if got := len(competitor.deliveries()) / maxQuantumMessages; got < 8 {
			t.Errorf("the backlogs got %d of 20 reads, want about 10", got)
		}
	})
}
