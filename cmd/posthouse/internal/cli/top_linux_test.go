package cli

import (
	"os"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"
)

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
