package monitor

import (
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
)

// The control sequences that a full-screen view must send.
const (
	enterScreen = "\x1b[?1049h\x1b[?25l\x1b[?7l"
	leaveScreen = "\x1b[?7h\x1b[?25h\x1b[?1049l"
	toTop       = "\x1b[H"
)

// top redraws within the terminal's height, and restores the terminal on exit.
func TestTopFitsTheTerminalAndRestoresIt(t *testing.T) {
	for _, key := range []string{"q", "\x03"} {
		x := clitest.NewTerminal(t, 100, 24)
		before, err := unix.IoctlGetTermios(int(x.Program.Fd()), unix.TCGETS)
		if err != nil {
			t.Fatal(err)
		}
		root := posthouse()
		root.SetIn(x.Program)
		root.SetOut(x.Program)
		ended, url := make(chan int), topAPI(t, "")
		go func() {
			ended <- command.Main(t.Context(), root, []string{"top", "--interval", "1ms", "--api", url}, os.Stderr)
		}()
		// The cluster, the subscriptions and the links arrive in any order. These texts fit on the screen once all have arrived.
		for _, text := range []string{"NO LEADER", "billing-8-", "post-2/18"} {
			x.Await(t, text)
		}
		if _, err := x.User.WriteString(key); err != nil {
			t.Fatal(err)
		}
		if code := <-ended; code != 0 {
			t.Errorf("exit %d", code)
		}
		seen := x.Await(t, leaveScreen)
		if !strings.HasPrefix(seen, enterScreen) || !strings.HasSuffix(seen, leaveScreen) {
			t.Errorf("drawn: %q", seen)
		}
		for _, picture := range strings.Split(seen, toTop)[1:] {
			if n := strings.Count(picture, "\r\n"); n > 23 {
				t.Fatalf("%d lines on a terminal with 24: %q", n+1, picture)
			}
		}
		after, err := unix.IoctlGetTermios(int(x.Program.Fd()), unix.TCGETS)
		if err != nil || *after != *before {
			t.Errorf("%v: the terminal was %+v, and is %+v", err, before, after)
		}
	}
}

func TestTrafficViewQuitsOnQAndRestoresTheScreen(t *testing.T) {
	x := clitest.NewTerminal(t, 80, 24)
	root := posthouse()
	root.SetIn(x.Program)
	root.SetOut(x.Program)
	ended, url := make(chan int), trafficAPI(t)
	go func() {
		ended <- command.Main(t.Context(), root, []string{"top", "--traffic", "--interval", "1ms", "--api", url}, os.Stderr)
	}()
	x.Await(t, "news")
	if _, err := x.User.WriteString("q"); err != nil {
		t.Fatal(err)
	}
	if code := <-ended; code != 0 {
		t.Errorf("exit %d", code)
	}
	x.Await(t, leaveScreen)
}

func TestTopOnceUsesTheWidthOfTheTerminal(t *testing.T) {
	x := clitest.NewTerminal(t, 200, 24)
	root := posthouse()
	root.SetOut(x.Program)
	if code := command.Main(t.Context(), root, []string{"top", "--once", "--interval", "1ms", "--api", topAPI(t, "")}, os.Stderr); code != 0 {
		t.Fatalf("exit %d", code)
	}
	x.Await(t, "billing-59-"+strings.Repeat("x", 59))
}
