package logqueue

import (
	"bytes"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// sink is an output that can block or fail.
type sink struct {
	open chan struct{} // Write blocks until it is closed
	err  error
	text bytes.Buffer
}

func (s *sink) Write(p []byte) (int, error) {
	<-s.open
	if s.err != nil {
		return 0, s.err
	}
	return s.text.Write(p)
}

func errorsOnly(w io.Writer) slog.Handler {
	return slog.NewTextHandler(w, &slog.HandlerOptions{Level: slog.LevelError})
}

func TestBlockedOutputDropsOldestLines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		out := &sink{open: make(chan struct{})}
		q := New(out)
		log := q.Logger(errorsOnly)
		log.Error("first")
		synctest.Wait() // the first line is being written
		const total = 3000
		for i := range total {
			log.Error(strings.Repeat("x", 1000), "n", i)
		}
		q.Flush(time.Second) // must return although the output is blocked

		close(out.open)
		q.Flush(time.Second)
		lines := strings.Split(strings.TrimSpace(out.text.String()), "\n")
		kept := lines[2:]
		if size := len(strings.Join(kept, "\n")); size > maxBytes || size < maxBytes/2 {
			t.Errorf("%d bytes were queued, want nearly %d", size, maxBytes)
		}
		if want := fmt.Sprint("lines=", total-len(kept)); !strings.HasSuffix(lines[1], want) {
			t.Errorf("the line at the gap is %.120q, want a report with %s", lines[1], want)
		}
		for i, line := range kept {
			if want := fmt.Sprint(" n=", total-len(kept)+i); !strings.HasSuffix(line, want) {
				t.Fatalf("line %d after the gap does not end in%s", i, want)
			}
		}
	})
}

func TestFailedWritesAreReportedOnce(t *testing.T) {
	out := &sink{open: make(chan struct{}), err: syscall.ENOSPC}
	close(out.open)
	q := New(out)
	log := q.Logger(errorsOnly)
	log.Error("lost")
	log.Error("lost")
	q.Flush(time.Minute)
	out.err = nil
	log.Error("kept")
	log.Error("kept")
	q.Flush(time.Minute)
	if text := out.text.String(); strings.Count(text, "\n") != 3 || !strings.Contains(text, "lines=2\n") {
		t.Errorf("got %q, want one report of 2 dropped lines, then 2 lines", text)
	}
}
