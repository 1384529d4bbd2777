package raft

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"
	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/logrepeat"
)

// logRepeatInterval is the minimum time between two identical messages. The Raft library logs every failed RPC to a dead peer.
const logRepeatInterval = 10 * time.Second

// libraryFaults maps messages of the Raft library to the warnings that replace them. Only faults that nothing else reports are
// listed. Failures to write or read the log are omitted, because those end the process with a separate message.
var libraryFaults = map[string]string{
	"failed to list snapshots":             "cannot read the snapshot record",
	"failed to open snapshot":              "cannot read the snapshot record",
	"failed to create snapshot to install": "cannot install a snapshot from the leader",
	"failed to finalize snapshot":          "cannot install a snapshot from the leader",
	"failed to restore snapshot":           "cannot install a snapshot from the leader",
	"failed to compact logs":               "cannot truncate the log",
	"failed to clear log suffix":           "cannot truncate the log",
	"failed to persist vote":               "cannot persist a vote",
	"failed to append entry":               "cannot process a configuration entry from the leader",
}

// libLogger sends the Raft library's log to slog, and rate-limits each message. The libraryFaults are logged as warnings, and
// everything else at debug level.
type libLogger struct {
	hclog.Logger // discards Trace and Debug, and supplies the methods that the library does not use
	out          *slog.Logger
	args         []any
	limiter      *logrepeat.Limiter
}

// newLibLogger returns the logger for one instance of the Raft library.
func newLibLogger(out *slog.Logger) hclog.Logger {
	return &libLogger{Logger: hclog.NewNullLogger(), out: out, limiter: &logrepeat.Limiter{}}
}

// isInterruption reports whether a log argument is an error that a shutdown or a change of leader causes.
func isInterruption(arg any) bool {
	err, _ := arg.(error)
	return errors.Is(err, ErrNotLeader) || errors.Is(err, ErrClosed) || errors.Is(err, storage.ErrClosed) ||
		errors.Is(err, hraft.ErrRaftShutdown) || errors.Is(err, context.Canceled)
}

func (l *libLogger) emit(msg string, args []any) {
	level := slog.LevelDebug
	if own, ok := libraryFaults[msg]; ok && !slices.ContainsFunc(args, isInterruption) {
		level, msg = slog.LevelWarn, own
	}
	ctx := context.Background()
	if !l.out.Enabled(ctx, level) || !l.limiter.Allow(msg, logRepeatInterval) {
		return
	}
	all := slices.Concat(l.args, args)
	for i, a := range all {
		if f, ok := a.(hclog.Format); ok && len(f) > 0 { // an hclog.Format holds a format string and its arguments
			if format, ok := f[0].(string); ok {
				all[i] = fmt.Sprintf(format, f[1:]...)
			}
		}
	}
	if level == slog.LevelDebug {
		all = append(all, "library", "hashicorp/raft")
	}
	l.out.Log(ctx, level, msg, all...)
}

func (l *libLogger) Info(msg string, args ...any)  { l.emit(msg, args) }
func (l *libLogger) Warn(msg string, args ...any)  { l.emit(msg, args) }
func (l *libLogger) Error(msg string, args ...any) { l.emit(msg, args) }

func (l *libLogger) With(args ...any) hclog.Logger {
	c := *l
	c.args = slices.Concat(l.args, args)
	return &c
}
