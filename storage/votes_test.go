package storage

import (
	"fmt"
	"maps"
	"sync"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
)

func TestVotesSurviveARoundTripAndTruncationIsDetected(t *testing.T) {
	want := map[uint32]hardState{
		0:         {generation: 1, term: 2, voteTerm: 3, voted: true, candidate: "n1/abc.1"},
		7:         {term: 4},
		1<<32 - 1: {term: 1 << 63, voted: true},
	}
	b := encodeVotes(want)
	if got, err := decodeVotes(b); err != nil || !maps.Equal(got, want) {
		t.Fatalf("%+v %v", got, err)
	}
	for i := range b {
		if _, err := decodeVotes(b[:i]); err == nil {
			t.Fatalf("truncation at %d was not detected", i)
		}
	}
}

// The votes file fits as many groups as the watermark file, with node names of 63 bytes.
func TestVotesFileFitsAllGroups(t *testing.T) {
	set := watermarkSet{groups: make(map[uint32]watermark)}
	all := make(map[uint32]hardState)
	for g := uint32(0); ; g++ {
		set.groups[g] = watermark{}
		if _, err := watermarkFormat.frame(1, set.encode()); err != nil {
			break
		}
		all[g] = hardState{voted: true, candidate: fmt.Sprintf("%063d/%032d.%d", g, g, 1<<32-1)}
	}
	if _, err := votesFormat.frame(1, encodeVotes(all)); err != nil || len(all) < 1000 {
		t.Errorf("%d groups: %v", len(all), err)
	}
}

// When a node that led many groups dies, they all vote at once. The votes that arrive during one sync share the next.
func TestVotesOfManyGroupsShareASync(t *testing.T) {
	mem := vfs.NewCrashableMem()
	must(t, createVotes(mem, ""))
	v, err := openVotes(mem, "")
	must(t, err)
	writes, entered, release := 0, make(chan struct{}), make(chan struct{})
	v.slots.written = func() {
		if writes++; writes == 1 {
			close(entered)
			<-release
		}
	}
	const groups = 9
	var wg sync.WaitGroup
	vote := func(g uint32) {
		wg.Go(func() {
			if err := v.store(g, hardState{term: uint64(g) + 1}); err != nil {
				t.Error(err)
			}
		})
	}
	vote(0)
	Await(t, "the first write", entered)
	for g := uint32(1); g < groups; g++ {
		vote(g)
	}
	Until(t, "all votes are queued", func() bool {
		v.mu.Lock()
		defer v.mu.Unlock()
		return v.version == groups
	})
	close(release)
	wg.Wait()
	if writes != 2 {
		t.Errorf("%d writes", writes)
	}
	after, err := openVotes(mem.CrashClone(vfs.CrashCloneCfg{}), "")
	must(t, err)
	for g := range uint32(groups) {
		if after.groups[g].term != uint64(g)+1 {
			t.Errorf("group %d after a power loss: %+v", g, after.groups[g])
		}
	}
}
