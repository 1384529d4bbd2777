package storeclient

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"time"
)

// stateFile is a file in the data directory that holds one JSON value and its checksum. A background goroutine
// replaces the whole file atomically, so a slow disk never blocks a caller and a burst of updates costs one write.
type stateFile struct {
	path string // empty without a data directory; every update then succeeds without a write
	log  *slog.Logger
	stop chan struct{}
	wg   sync.WaitGroup

	mu struct {
		sync.Mutex
		next    *fileUpdate // the newest update that has not started
		running bool
		closed  bool
	}
}

// fileUpdate is a pending write. Both functions run on the file's goroutine.
type fileUpdate struct {
	value func() any  // returns the new content, or nil to remove the file
	done  func(error) // called after each attempt
}

// fileRetry is the pause after a failed write.
const fileRetry = time.Second

func newStateFile(dir, name string, log *slog.Logger) *stateFile {
	f := &stateFile{log: log, stop: make(chan struct{})}
	if dir != "" {
		f.path = filepath.Join(dir, name)
	}
	return f
}

// load decodes the file into v. It returns fs.ErrNotExist if there is no file.
func (f *stateFile) load(v any) error {
	if f.path == "" {
		return fs.ErrNotExist
	}
	content, err := os.ReadFile(f.path)
	if err != nil {
		return err
	}
	line, sum, _ := bytes.Cut(content, []byte{'\n'})
	if string(sum) != checksum(line) {
		return fmt.Errorf("%s: wrong checksum", f.path)
	}
	return json.Unmarshal(line, v)
}

func checksum(line []byte) string { return fmt.Sprintf("%08x\n", crc32.ChecksumIEEE(line)) }

// update schedules a write. An earlier update that has not started is superseded, and its done function is not called. A failed
// write is retried until it succeeds or is superseded.
func (f *stateFile) update(value func() any, done func(error)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.mu.closed {
		return
	}
	f.mu.next = &fileUpdate{value, done}
	if !f.mu.running {
		f.mu.running = true
		f.wg.Go(f.run)
	}
}

func (f *stateFile) run() {
	var failed *fileUpdate
	for {
		f.mu.Lock()
		u := f.mu.next
		if u == nil && !f.mu.closed {
			// Retry the failed update unless a newer update replaces it. Do not retry after close, because a bad disk must not
			// delay the exit.
			u = failed
		}
		f.mu.next = nil
		f.mu.running = u != nil
		f.mu.Unlock()
		if u == nil {
			return
		}
		err := f.write(u.value())
		// Log only the first failure of a series.
		if err != nil && failed == nil {
			f.log.Error("cannot write a state file; retrying", "path", f.path, "error", err)
		}
		u.done(err)
		failed = nil
		if err != nil {
			failed = u
			select {
			case <-time.After(fileRetry):
			case <-f.stop:
			}
		}
	}
}

func (f *stateFile) write(v any) error {
	if f.path == "" {
		return nil
	}
	if v == nil {
		return f.remove()
	}
	line, err := json.Marshal(v)
	if err != nil {
		return err
	}
	sum := checksum(line)
	temp := f.path + ".new"
	out, err := os.OpenFile(temp, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	_, err = out.Write(append(append(line, '\n'), sum...))
	if err = errors.Join(err, out.Sync(), out.Close()); err == nil {
		err = os.Rename(temp, f.path)
	}
	if err != nil {
		_ = os.Remove(temp) // frees space on a full disk; if this fails, the next write truncates the file
		return err
	}
	return f.syncDir()
}

// remove deletes the file durably. Unlike a write, a deletion also works on a full disk. remove must be called on the file's
// goroutine, for example from a fileUpdate.done function.
func (f *stateFile) remove() error {
	if err := os.Remove(f.path); errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	return f.syncDir()
}

func (f *stateFile) syncDir() error {
	dir, err := os.Open(filepath.Dir(f.path))
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// close waits for the pending update. Later updates are ignored.
func (f *stateFile) close() {
	f.mu.Lock()
	if !f.mu.closed {
		f.mu.closed = true
		close(f.stop)
	}
	f.mu.Unlock()
	f.wg.Wait()
}
