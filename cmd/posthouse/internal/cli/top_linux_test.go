package cli

import (
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"
)

// terminal is a pseudo-terminal, with the program's end and the user's end.
type terminal struct {
	program, user *os.File
	mu            sync.Mutex
	seen          strings.Builder
}

func newTerminal(t *testing.T, width, height uint16) *terminal {
	t.Helper()
	user, err := os.OpenFile("/dev/ptmx", os.O_RDWR, 0)
	if err != nil {
		t.Skip(err)
	}
	t.Cleanup(func() { user.Close() })
	fd := int(user.Fd())
	if err := unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0); err != nil {
		t.Fatal(err)
	}
	n, err := unix.IoctlGetInt(fd, unix.TIOCGPTN)
	if err != nil {
		t.Fatal(err)
	}
	if err := unix.IoctlSetWinsize(fd, unix.TIOCSWINSZ, &unix.Winsize{Row: height, Col: width}); err != nil {
		t.Fatal(err)
	}
	program, err := os.OpenFile(fmt.Sprint("/dev/pts/", n), os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Skip(err)
	}
	t.Cleanup(func() { program.Close() })
	x := &terminal{program: program, user: user}
	go func() {
		b := make([]byte, 4096)
		for {
			n, err := user.Read(b)
			if err != nil {
				return
			}
			x.mu.Lock()
			x.seen.Write(b[:n])
			x.mu.Unlock()
		}
	}()
	return x
}

// await waits until the output contains what, and returns the output.
func (x *terminal) await(t *testing.T, what string) string {
	t.Helper()
	for end := time.Now().Add(30 * time.Second); ; time.Sleep(time.Millisecond) {
		x.mu.Lock()
		seen := x.seen.String()
		x.mu.Unlock()
		if strings.Contains(seen, what) {
			return seen
		}
		if time.Now().After(end) {
			t.Fatalf("%q was not drawn: %q", what, seen)
		}
	}
}

// top redraws within the terminal's height, and restores the terminal on exit.
func TestTopOnATerminal(t *testing.T) {
	for _, key := range []string{"q", "\x03"} {
		x := newTerminal(t, 100, 24)
		before, err := unix.IoctlGetTermios(int(x.program.Fd()), unix.TCGETS)
		if err != nil {
			t.Fatal(err)
		}
		root := New(&cobra.Command{Use: "serve"}, &cobra.Command{Use: "demo"})
		root.SetIn(x.program)
		root.SetOut(x.program)
		ended, url := make(chan int), topAPI(t, "")
		go func() {
			ended <- Main(t.Context(), root, []string{"top", "--interval", "1ms", "--api", url}, os.Stderr)
		}()
		x.await(t, "post-2/18")
		seen := x.await(t, "post-1/17")
		for _, picture := range strings.Split(seen, toTop)[1:] {
			if n := strings.Count(picture, "\r\n"); n > 23 {
				t.Fatalf("%d lines on a terminal with 24: %q", n+1, picture)
			}
		}
		if _, err := x.user.WriteString(key); err != nil {
			t.Fatal(err)
		}
		if code := <-ended; code != 0 {
			t.Errorf("exit %d", code)
		}
		if seen := x.await(t, leaveScreen); !strings.HasPrefix(seen, enterScreen) || !strings.HasSuffix(seen, leaveScreen) {
			t.Errorf("drawn: %q", seen)
		}
		after, err := unix.IoctlGetTermios(int(x.program.Fd()), unix.TCGETS)
		if err != nil || *after != *before {
			t.Errorf("%v: the terminal was %+v, and is %+v", err, before, after)
		}
	}
}

func TestNetworkTopOnATerminal(t *testing.T) {
	x := newTerminal(t, 80, 24)
	root := New(&cobra.Command{Use: "serve"}, &cobra.Command{Use: "demo"})
	root.SetIn(x.program)
	root.SetOut(x.program)
	ended, url := make(chan int), trafficAPI(t)
	go func() {
		ended <- Main(t.Context(), root, []string{"network", "top", "--interval", "1ms", "--api", url}, os.Stderr)
	}()
	x.await(t, "news")
	if _, err := x.user.WriteString("q"); err != nil {
		t.Fatal(err)
	}
	if code := <-ended; code != 0 {
		t.Errorf("exit %d", code)
	}
	x.await(t, leaveScreen)
}
