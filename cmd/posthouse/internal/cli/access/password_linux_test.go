package access

import (
	"context"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
)

func TestPasswordPromptsHideInputAndRestoreEcho(t *testing.T) {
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
			x := clitest.NewTerminal(t, 100, 24)
			fd := int(x.Program.Fd())
			echoes := func() bool {
				state, err := unix.IoctlGetTermios(fd, unix.TCGETS)
				return err == nil && state.Lflag&unix.ECHO != 0
			}
			root := posthouse()
			root.SetIn(x.Program)
			root.SetOut(x.Program)
			root.SetErr(x.Program)
			ctx, interrupt := context.WithCancel(t.Context())
			defer interrupt()
			go command.Main(ctx, root, []string{"user", "passwd", "bob", "--user", "admin", "--api", api}, x.Program)
			dialogs := [][2]string{{"Password of admin", "hunter21"}, {"New password of bob", "hunter22"}, {"Repeat", test.repeated}}
			for _, dialog := range dialogs {
				x.Await(t, dialog[0])
				for end := time.Now().Add(30 * time.Second); echoes() && time.Now().Before(end); {
					time.Sleep(time.Millisecond)
				}
				if dialog[1] == "" {
					interrupt()
				} else {
					x.User.WriteString(dialog[1] + "\n")
				}
			}
			if seen := x.Await(t, test.want); strings.Contains(seen, "hunter2") || !echoes() {
				t.Errorf("the terminal echoes: %v, and shows: %s", echoes(), seen)
			}
			if sent := lastRequest(); strings.Contains(sent, "hunter22") != (name == "same") {
				t.Errorf("sent %q", sent)
			}
		})
	}
}
