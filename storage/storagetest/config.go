package storagetest

import (
	"fmt"
	"log/slog"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage"
)

// Config returns a configuration for tests. It has no reserve file, and polling intervals of a few milliseconds. Segments and
// memtables are tiny, so that even a small test causes compactions and the deletion of old segments.
//
// The Fatal function fails the test and exits the calling goroutine, so a test that expects a fatal error should use NewFatal.
func Config(t testing.TB, fs *FS, dir string) storage.Config {
	return storage.Config{
		Dir: dir, FS: fs.Handle(), Cluster: "cluster", Node: "node",
		Logger:       slog.New(slog.NewTextHandler(testWriter{t}, &slog.HandlerOptions{Level: slog.LevelInfo})),
		SegmentBytes: 128 << 10, StateMemory: 256 << 10, Cache: 1 << 20, Reserve: -1,
		LowSpace: 2 << 20, FullSpace: 1 << 20,
		SpaceInterval: 2 * time.Millisecond, WatermarkInterval: 2 * time.Millisecond, CollectInterval: 20 * time.Millisecond,
		Fatal: func(msg string, err error) {
			t.Errorf("fatal: %s: %v", msg, err)
			runtime.Goexit()
		},
	}
}

// testWriter writes to the test log. It drops lines after the test ends, when t.Logf would panic. Such lines come from a Store
// that could not be closed because its disk hangs.
type testWriter struct{ t testing.TB }

func (w testWriter) Write(p []byte) (int, error) {
	if w.t.Context().Err() == nil {
		w.t.Logf("%s", p)
	}
	return len(p), nil
}

// Fatal records a call to storage.Config.Fatal. The goroutine that hit the fatal error stays blocked in the Store forever, as if
// the process had exited.
type Fatal struct {
	once sync.Once
	done chan struct{}
	err  error
}

// NewFatal returns a Fatal that has not been triggered.
func NewFatal() *Fatal { return &Fatal{done: make(chan struct{})} }

// Func is the function to use as storage.Config.Fatal.
func (f *Fatal) Func(msg string, err error) {
	f.once.Do(func() {
		f.err = fmt.Errorf("%s: %w", msg, err)
		close(f.done)
	})
}

// Done returns a channel that is closed when Func is called.
func (f *Fatal) Done() <-chan struct{} { return f.done }

// Err returns the fatal error, or nil if there has been none.
func (f *Fatal) Err() error {
	select {
	case <-f.done:
		return f.err
	default:
		return nil
	}
}
