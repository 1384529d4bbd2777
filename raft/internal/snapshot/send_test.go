package snapshot

import (
	"errors"
	"log/slog"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// deposedLeader is a Leader with the given members that no longer leads.
type deposedLeader map[string]Progress

func (l deposedLeader) Members() map[string]Progress { return l }
func (deposedLeader) Leads() bool                    { return false }
func (deposedLeader) UsualLogBytes() int64           { return 0 }
func (deposedLeader) WithinTrailing(uint64) bool     { return false }
func (deposedLeader) GroupCount() int                { return 1 }

// The transfer to a removed replica is dropped, and a member that was never reached does not pin the log.
func TestRemovedOrUnreachedReplicaDoesNotPinTheLog(t *testing.T) {
	store, err := storage.Open(t.Context(), storagetest.Config(t, storagetest.New(), "data"))
	if err != nil {
		t.Fatal(err)
	}
	defer store.Close()
	cfg := Config{Disk: store, Log: store.Log(1), Logger: slog.New(slog.DiscardHandler), Idle: time.Hour}
	o := NewSender(cfg, deposedLeader{"b/2.0": {}})
	for _, tc := range []struct {
		name, to         string
		used, serving    bool
		retained, pinned bool
	}{
		{name: "member, not reached", to: "b/2.0", retained: true},
		{name: "member, reached", to: "b/2.0", used: true, retained: true, pinned: true},
		{name: "removed, not reached", to: "b/1.0"},
		{name: "removed, attempt in progress", to: "b/1.0", serving: true, retained: true},
		{name: "removed, reached", to: "b/1.0", used: true},
	} {
		s := o.begin(tc.to, 7)
		if !tc.serving {
			o.end(s)
		}
		if tc.used {
			s.lastActive = time.Now()
		}
		o.CheckTransfers()
		pinned := o.NeedsRecord()
		if retained := o.transfers[tc.to] == s; retained != tc.retained || pinned != tc.pinned {
			t.Errorf("%s: transfer retained: %t, log pinned: %t", tc.name, retained, pinned)
		}
		clear(o.transfers)
	}
}

// If the leader took a snapshot just before a transfer pinned the log, Raft sends that newer snapshot after the transfer. The
// follower already has the state, and needs no second copy as long as the log stays pinned between the two transfers.
func TestLogStaysPinnedWhenANewerSnapshotReplacesATransfer(t *testing.T) {
	o := NewSender(Config{}, deposedLeader{"b/1.0": {}})
	o.end(o.begin("b/1.0", 6))
	first := o.begin("b/1.0", 7)
	if o.NeedsRecord() {
		t.Error("the log is pinned for a follower that was never reached")
	}
	o.enter(first, phaseReplaying)
	o.end(first)
	lastProgress := time.Now().Add(-time.Minute)
	first.lastActive = lastProgress
	second := o.begin("b/1.0", 9)
	if !o.NeedsRecord() {
		t.Error("the log is not pinned while the follower is dialed for the newer snapshot")
	}
	// A new snapshot is not progress by the follower, so it must not postpone the expiry of the pin.
	if !second.lastActive.Equal(lastProgress) {
		t.Errorf("the follower's last progress is at %v, want %v", second.lastActive, lastProgress)
	}
}

// An export that storage has invalidated is replaced. A follower that requests none of its chunks would otherwise never
// be offered a new one.
func TestClosedExportIsReplaced(t *testing.T) {
	store, err := storage.Open(t.Context(), storagetest.Config(t, storagetest.New(), "data"))
	if err != nil {
		t.Fatal(err)
	}
	defer store.Close()
	state, err := store.State(1)
	if err != nil {
		t.Fatal(err)
	}
	o := NewSender(Config{State: state}, nil)
	s := o.begin("b/1.0", 7)
	first, err := o.exportOf(t.Context(), s, "b/1.0")
	if err != nil {
		t.Fatal(err)
	}
	if again, err := o.exportOf(t.Context(), s, "b/1.0"); again != first || err != nil {
		t.Errorf("got a new export while the first is valid: %v", err)
	}
	if err := first.Close(); err != nil { // as storage does
		t.Fatal(err)
	}
	second, err := o.exportOf(t.Context(), s, "b/1.0")
	if err != nil || second == first || second.Err() != nil {
		t.Errorf("got the closed export: %v", err)
	}
	o.Close()
	if second.Err() == nil {
		t.Error("the export is still open after close")
	}
}

func TestPinRoom(t *testing.T) {
	const warn, full, share = 2000, 200, 250
	for _, tc := range []struct {
		name       string
		free, want int64
	}{
		{"ample space stays above warn", 10_000, 6000},
		{"just above warn", 2010, share},
		{"below warn", 1500, share},
		{"nearly full", 400, 100},
		{"full", 100, 0},
	} {
		if got := pinRoom(tc.free, warn, full, share); got != tc.want {
			t.Errorf("%s: got %d, want %d", tc.name, got, tc.want)
		}
	}
}

// A follower that is installing a snapshot keeps the log pinned only until it has the state, and only at the leader.
func TestInstallingFollowerIsActive(t *testing.T) {
	for _, tc := range []struct {
		applied       uint64
		leads, active bool
	}{
		{applied: 0, leads: true, active: true},
		{applied: 7, leads: true},
		{applied: 0},
	} {
		s := &transfer{index: 7, phase: phaseInstalling}
		if s.observe(Progress{Live: true, Applied: tc.applied}, tc.leads); s.reached() != tc.active {
			t.Errorf("%+v: the follower counts as active: %t", tc, s.reached())
		}
	}
}

// The chunks that a restarted follower requests again are progress. A second restart ends the transfer, so that a
// follower that keeps restarting does not keep the log pinned.
func TestRepeatedChunksAreProgressOnlyAfterFirstRestart(t *testing.T) {
	var sender Sender
	var s transfer
	for i, step := range []struct {
		chunk    uint64
		wantSent int64
	}{
		{0, 1}, {0, 1}, {1, 2}, {2, 3}, {2, 3}, // a damaged chunk is requested twice
		{0, 1}, {1, 2}, // the first restart
	} {
		if sent, err := sender.countChunk(&s, step.chunk, 1); err != nil || sent != step.wantSent {
			t.Fatalf("request %d, for chunk %d: got %d bytes and %v, want %d bytes", i, step.chunk, sent, err, step.wantSent)
		}
	}
	if _, err := sender.countChunk(&s, 0, 1); !errors.Is(err, errStartedOverTwice) {
		t.Errorf("the second restart: got %v, want %v", err, errStartedOverTwice)
	}
}

// The log stays pinned for a follower that has installed the snapshot, even if its response was lost in an election.
func TestReplayIsNoticedWithoutAResponse(t *testing.T) {
	s := &transfer{index: 7, phase: phaseInstalling, lastActive: time.Now()}
	s.observe(Progress{Live: true, LastIndex: 9, Applied: 20}, false)
	if s.phase != phaseReplaying || s.replayed != 9 {
		t.Errorf("the transfer is in phase %d at index %d, want a replay at 9", s.phase, s.replayed)
	}
}
