package raft

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
)

func TestLibLoggerWarnsOnlyOfFaults(t *testing.T) {
	var log strings.Builder
	l := newLibLogger(slog.New(slog.NewTextHandler(&log, nil)))
	l.Warn("heartbeat timeout reached, starting election")
	l.Error("failed to heartbeat to", "error", errors.New("EOF"))
	l.Error("failed to restore snapshot", "error", fmt.Errorf("restore snapshot: %w", ErrNotLeader))
	for range 2 {
		l.Error("failed to restore snapshot", "error", errors.New("checksum mismatch"))
	}
	want := `level=WARN msg="cannot install a snapshot from the leader" error="checksum mismatch"` + "\n"
	if _, got, _ := strings.Cut(log.String(), " "); got != want {
		t.Errorf("got log:\n%swant:\n%s", got, want)
	}
}
