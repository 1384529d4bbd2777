package shard

import (
	"math/rand/v2"
	"testing"

	"github.com/posthouse/posthouse/router/model"
)

func originOf(stamp model.Stamp) *model.Origin {
	return &model.Origin{Stamp: stamp, Source: digest("site"), Patterns: []string{"a.#"}}
}

// forward stores a forwarded message at the address a.
func (r *replica) forward(stream uint64, stamp model.Stamp) {
	r.t.Helper()
	s, _ := r.Stream(stream)
	origin := &Origin{Origin: *originOf(stamp), User: "site"}
	r.mustApply(Command{Publish: []StreamPublish{{Stream: stream, Number: s.Last + 1, Address: "a", Payload: []byte("m"), Origin: origin}}})
}

func TestSourceTableKnowsExactlyWhatIsStored(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	const messages = 60
	stored := map[uint64]bool{}
	for _, i := range rand.New(rand.NewPCG(1, 2)).Perm(messages) {
		r.forward(stream, model.Stamp{Number: uint64(i + 1)})
		stored[uint64(i+1)] = true
		if i%10 == 0 {
			if err := r.Restore(); err != nil {
				t.Fatal(err)
			}
		}
		for n := uint64(1); n <= messages; n++ {
			found := r.Sources.Find(originOf(model.Stamp{Number: n, After: n}))
			if found.HasMessage != stored[n] || found.HasPredecessor != stored[n] {
				t.Fatalf("message %d: got %+v, but stored is %t", n, found, stored[n])
			}
		}
	}
	r.forward(stream, model.Stamp{Number: 101, Floor: 100})
	if runs, bytes := r.records(keySourceRun), r.Sources.bytes.Total(); runs != 1 || bytes != sourceBytes+runBytes {
		t.Errorf("got %d runs in %d bytes, want only the one above the floor", runs, bytes)
	}
	if r.Sources.Find(originOf(model.Stamp{Number: 201, Floor: 200})).Grows {
		t.Error("a full table would refuse the source's oldest message")
	}
	if !r.Sources.Find(originOf(model.Stamp{Number: 50, Floor: 49})).IsStale {
		t.Error("a new message of a source that was rolled back counts as a duplicate")
	}

	r.forward(stream, model.Stamp{Generation: 1, Number: 1})
	if r.Sources.Find(originOf(model.Stamp{Generation: 1, Number: 101})).HasMessage {
		t.Error("a message that a seek repeats counts as a duplicate")
	}

	if idle := r.Sources.Idle(model.MaxStampValue, 1<<20); idle != nil {
		t.Errorf("a table with room would forget the sources %v", idle)
	}
	r.mustApply(Command{DeleteSource: r.Sources.Idle(model.MaxStampValue, 0)})
	if records, bytes := r.records(keySource)+r.records(keySourceRun), r.Sources.bytes.Total(); records != 0 || bytes != 0 {
		t.Errorf("%d records and %d bytes remain of a deleted source", records, bytes)
	}
}

func TestUpstreamDropsAreAddedOnceAndPassedOnOnce(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "b", model.Limits{})
	for i, own := range []uint64{5, 7, 5, 7} {
		r.forward(stream, model.Stamp{Number: uint64(i + 1), Drops: model.Drops{Own: own, Upstream: 3}})
	}
	if cur, _ := r.Cursor(1); cur.Gap.Messages != 10 || cur.Gap.Causes[model.CauseFarUpstream] != 3 {
		t.Errorf("got the gap %+v, want 7 upstream and 3 far-upstream", cur.Gap)
	}
	if cur, _ := r.Cursor(2); cur.Gap.Total != 0 {
		t.Errorf("a subscription outside the pattern has the gap %+v", cur.Gap)
	}
	if drops := r.Stamp(1).Drops; drops != (model.Drops{Upstream: 7}) {
		t.Errorf("the subscription passes on %+v, want only the 7 upstream drops", drops)
	}

	r.forward(stream, model.Stamp{Number: 9, Drops: model.Drops{Own: model.MaxStampValue}})
	if cur, _ := r.Cursor(1); cur.Gap.Messages != 10 || cur.Gap.UnknownCause != model.CauseUpstream {
		t.Errorf("got the gap %+v, want an absurd count to become an unknown one", cur.Gap)
	}
	r.checkRestore()
}
