//go:build posthouse_faults

package storage

import (
	"bufio"
	"fmt"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/disk"
	"github.com/posthouse/posthouse/storage/internal/faultfs"
)

// FaultsEnv is the environment variable that names a Unix socket, on which a test can inject disk and clock faults into
// this process. It exists only with the build tag posthouse_faults.
const FaultsEnv = "POSTHOUSE_TEST_FAULTS"

var faulty = sync.OnceValue(func() FS {
	fs := faultfs.New(vfs.Default)
	crash := &crashPoints{armed: make(map[string]int)}
	if path := os.Getenv(FaultsEnv); path != "" {
		if err := serveFaults(path, fs, crash); err != nil {
			panic(fmt.Sprintf("%s: %v", FaultsEnv, err))
		}
	}
	return disk.New(fs, crash.reached)
})

// Disk returns the real file system with fault injection. All callers share the same faults.
func Disk() FS { return faulty() }

// clockOffset is the injected offset that Now adds to the real time, in nanoseconds.
var clockOffset atomic.Int64

// Now returns the wall clock time plus any injected offset.
func Now() time.Time { return time.Now().Add(time.Duration(clockOffset.Load())) }

// startupFaultsSuffix, appended to the socket's path, names a file of commands to run before the disk is first used.
const startupFaultsSuffix = ".start"

// serveFaults serves the line-based protocol of faultfs.Controller on a Unix socket.
func serveFaults(path string, fs *faultfs.FS, crash *crashPoints) error {
	if err := os.Remove(path); err != nil && !os.IsNotExist(err) {
		return err
	}
	l, err := net.Listen("unix", path)
	if err != nil {
		return err
	}
	c := faultfs.NewController(fs, crash.arm, func(off time.Duration) { clockOffset.Store(int64(off)) })
	if err := runStartupFaults(path+startupFaultsSuffix, c); err != nil {
		return err
	}
	var mu sync.Mutex
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer conn.Close()
				lines := bufio.NewScanner(conn)
				for lines.Scan() {
					mu.Lock()
					response := c.Do(lines.Text())
					mu.Unlock()
					if _, err := fmt.Fprintln(conn, response); err != nil {
						return
					}
				}
			}()
		}
	}()
	return nil
}

// runStartupFaults runs the fault commands in the file at path, if the file exists.
func runStartupFaults(path string, c *faultfs.Controller) error {
	text, err := os.ReadFile(path)
	if os.IsNotExist(err) {
		return nil
	}
	if err != nil {
		return err
	}
	for line := range strings.Lines(string(text)) {
		if response := c.Do(line); strings.HasPrefix(response, "error") {
			return fmt.Errorf("%s: %s: %s", path, strings.TrimSpace(line), response)
		}
	}
	return nil
}

// crashPoints kills the process with SIGKILL at named points.
type crashPoints struct {
	mu    sync.Mutex
	armed map[string]int // how many more times each point may be passed before the crash
}

func (c *crashPoints) arm(point string, skip int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.armed[point] = skip
}

func (c *crashPoints) reached(point string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	skip, ok := c.armed[point]
	if !ok {
		return
	}
	if skip > 0 {
		c.armed[point] = skip - 1
		return
	}
	if err := syscall.Kill(syscall.Getpid(), syscall.SIGKILL); err != nil {
		panic(err)
	}
	select {} // wait for the signal
}
