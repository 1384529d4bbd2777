// Package logqueue decouples logging from the log's reader. Without a queue, every goroutine that logs would block when standard
// error is a pipe that is not being read.
package logqueue

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// maxBytes bounds the lines that wait in a Queue.
const maxBytes = 1 << 20

// Dropped counts the lines that the queues of this process have dropped or failed to write.
var Dropped = prometheus.NewCounter(prometheus.CounterOpts{
	Name: "posthouse_node_log_lines_dropped_total",
	Help: "Log lines dropped because standard error was blocked or failing.",
})

// Queue is an io.Writer that never blocks and never fails. Each Write is one line. A full queue drops the oldest lines rather
// than the newest, so that the error with which a process exits is always kept.
type Queue struct {
	out io.Writer

	mu struct {
		sync.Mutex
		lines   [][]byte
		size    int           // total length of lines
		dropped int           // lines lost since the last warning about dropped lines
		report  slog.Handler  // writes that warning directly to out; nil until Logger is called
		drained chan struct{} // closed when the running drain goroutine exits; nil if there is none
	}
}

// New returns a queue that writes to out.
func New(out io.Writer) *Queue { return &Queue{out: out} }

// Logger returns a logger that writes to the queue and to Recent, the in-memory log for support bundles. If the queue drops
// lines, it writes a warning in their place. The warning has the format of newHandler, and is written regardless of the log
// level.
func (q *Queue) Logger(newHandler func(io.Writer) slog.Handler) *slog.Logger {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.mu.report = newHandler(q.out)
	return slog.New(newHandler(io.MultiWriter(q, &Recent)))
}

// Write queues a copy of line.
func (q *Queue) Write(line []byte) (int, error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.mu.lines) > 0 && q.mu.size+len(line) > maxBytes {
		q.popLocked()
		q.dropLocked()
	}
	q.mu.lines = append(q.mu.lines, bytes.Clone(line))
	q.mu.size += len(line)
	if q.mu.drained == nil {
		q.mu.drained = make(chan struct{})
		go q.drain()
	}
	return len(line), nil
}

// Flush waits until the queue is empty, or for timeout.
func (q *Queue) Flush(timeout time.Duration) {
	q.mu.Lock()
	drained := q.mu.drained
	q.mu.Unlock()
	if drained == nil {
		return
	}
	select {
	case <-drained:
	case <-time.After(timeout):
	}
}

// drain writes lines until the queue is empty. It holds no lock while it writes.
func (q *Queue) drain() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.mu.lines) > 0 {
		line, dropped, report := q.popLocked(), q.mu.dropped, q.mu.report
		q.mu.Unlock()
		reported := dropped > 0 && report != nil && reportDropped(report, dropped) == nil
		_, err := q.out.Write(line)
		q.mu.Lock()
		if reported {
			q.mu.dropped -= dropped
		}
		if err != nil {
			q.dropLocked()
		}
	}
	close(q.mu.drained)
	q.mu.drained = nil
}

func reportDropped(h slog.Handler, lines int) error {
	r := slog.NewRecord(time.Now(), slog.LevelWarn, "log lines dropped: standard error was blocked or failing", 0)
	r.AddAttrs(slog.Int("lines", lines))
	return h.Handle(context.Background(), r)
}

func (q *Queue) popLocked() []byte {
	line := q.mu.lines[0]
	q.mu.lines[0] = nil
	q.mu.lines = q.mu.lines[1:]
	q.mu.size -= len(line)
	return line
}

func (q *Queue) dropLocked() {
	q.mu.dropped++
	Dropped.Inc()
}
