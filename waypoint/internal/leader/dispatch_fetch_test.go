package leader

import (
	"bytes"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// uploadLarge keeps a message of n parts of the largest size, and returns how much follows its beginning.
func (a *agent) uploadLarge(upload uint64, n int) uint64 {
	rest := uint64(0)
	for range n {
		a.part(upload, rest, rpc.MaxPartBytes)
		rest += rpc.MaxPartBytes
	}
	a.large(upload, rest, "head")
	return rest
}

// TestAFetchIsAnsweredInPieces of a part's size at most, up to its end or the message's.
func TestAFetchIsAnsweredInPieces(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{})
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		c.attach(sub, 1, 1)
		rest := p.uploadLarge(1, 2)
		wantSeqs(t, c, "2")
		c.say(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Bytes: 300_000})
		c.say(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Offset: 300_000, Bytes: 300_000})
		c.want("piece 1.1 #2 0+262144", "piece 1.1 #2 262144+37856", "piece 1.1 #2 300000+224288")
		if !bytes.Equal(c.pieces, partAt(0, int(rest))) {
			t.Error("the pieces are not the message")
		}
	})
}

// TestWhatIsGivenUpCanNotBeFetched once it is deleted; and neither what belongs to a link that this session does not have.
func TestWhatIsGivenUpCanNotBeFetched(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{MaxMessages: 2, MaxInFlight: 2})
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		c.attach(sub, 1, 2)
		p.uploadLarge(1, 2)
		p.publish("news", "small")
		d := wantSeqs(t, c, "2 3")
		c.say(&pb.FetchTail{Sub: sub, Gen: 2, Seq: 2, Bytes: 10})
		c.say(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Bytes: 10})
		c.want("piece 1.2 #2 gone", "piece 1.1 #2 0+10")
		w.setLimits(sub, model.Limits{MaxMessages: 1, MaxInFlight: 2})
		time.Sleep(5 * time.Second)
		w.settle()
		c.hear()
		c.say(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 2, Offset: 10, Bytes: 10})
		c.want("piece 1.1 #2 gone")
		c.accept(sub, 1, d...)
		c.want("committed 1.1 2", "committed 1.1 3")
		// Who takes the subscription over ends what the link before has asked for.
		other := w.agent("r3", 1)
		other.attach(sub, 2, 1)
		c.want("ended 1.1 amqp:link:stolen")
		c.say(&pb.FetchTail{Sub: sub, Gen: 1, Seq: 3, Bytes: 10})
		c.want("piece 1.1 #3 gone")
	})
}

// TestFetchesShareTheMemoryForReading: with room for two reads, many links get all that they have asked for, and a replay beside them goes on.
func TestFetchesShareTheMemoryForReading(t *testing.T) {
	inWorld(t, func(c *Config) { c.ReadBytes, c.CacheBytes = 2*readChunkBytes, 1 }, func(t *testing.T, w *world) {
		p := w.agent("r1", 1)
		replay := w.start("news", model.Limits{})
		var subs []uint64
		for range 10 {
			subs = append(subs, w.start("news", model.Limits{}))
		}
		rest := p.uploadLarge(1, 8)
		p.publishN("news", 900, 1000)
		var agents []*agent
		for range subs {
			agents = append(agents, w.agent("r"+string(rune('a'+len(agents))), 1))
		}
		for i, a := range agents {
			a.attach(subs[i], 1, 1)
			a.hear()
		}
		c := w.agent("r2", 1)
		list := []rpc.Message{&pb.Attach{Sub: replay, Gen: 1, Credit: 2000}}
		for i, a := range agents {
			w.server.receive(a.s, []rpc.Message{&pb.FetchTail{Sub: subs[i], Gen: 1, Seq: 2, Bytes: rpc.MaxFetchBytes},
				&pb.FetchTail{Sub: subs[i], Gen: 1, Seq: 2, Offset: rpc.MaxFetchBytes, Bytes: rpc.MaxFetchBytes}})
		}
		c.say(list...)
		if n := len(c.deliveries()); n != 901 {
			t.Errorf("%d deliveries", n)
		}
		for i, a := range agents {
			a.hear()
			if !bytes.Equal(a.pieces, partAt(0, int(rest))) {
				t.Errorf("link %d got %d bytes, or others", i, len(a.pieces))
			}
		}
		if s := w.leader.Status(); s.ReadBytes != 0 {
			t.Errorf("%d bytes are counted as being read", s.ReadBytes)
		}
	})
}
