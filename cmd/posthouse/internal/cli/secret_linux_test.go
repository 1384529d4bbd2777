package cli

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"
)

func TestPasswordPrompts(t *testing.T) {
	api, lastRequest := authAPI(t, true)
	for name, test := range map[string]struct {
		repeated string // empty to interrupt
		want     string
	}{
		"same":        {"hunter22", "changed the password of bob"},
		"different":   {"hunter23", "the passwords differ"},
		"interrupted": {"", "interrupted"},
	} {
		t.Run(name, func(t *testing.T) {
			x := newTerminal(t, 100, 24)
			fd := int(x.program.Fd())
			echoes := func() bool {
				state, err := unix.IoctlGetTermios(fd, unix.TCGETS)
				return err == nil && state.Lflag&unix.ECHO != 0
			}
			root := New(&cobra.Command{Use: "serve"}, &cobra.Command{Use: "demo"})
			root.SetIn(x.program)
			root.SetOut(x.program)
			root.SetErr(x.program)
			ctx, interrupt := context.WithCancel(t.Context())
			defer interrupt()
			go Main(ctx, root, []string{"user", "passwd", "bob", "--user", "admin", "--api", api}, x.program)
			dialogs := [][2]string{{"Password of admin", "hunter21"}, {"New password of bob", "hunter22"}, {"Repeat", test.repeated}}
			for _, dialog := range dialogs {
				x.await(t, dialog[0])
				for end := time.Now().Add(30 * time.Second); echoes() && time.Now().Before(end); {
					time.Sleep(time.Millisecond)
				}
				if dialog[1] == "" {
					interrupt()
				} else {
					x.user.WriteString(dialog[1] + "\n")
				}
			}
			if seen := x.await(t, test.want); strings.Contains(seen, "hunter2") || !echoes() {
				t.Errorf("the terminal echoes: %v, and shows: %s", echoes(), seen)
			}
			if sent := lastRequest(); strings.Contains(sent, "hunter22") != (name == "same") {
				t.Errorf("sent %q", sent)
			}
		})
	}
}
