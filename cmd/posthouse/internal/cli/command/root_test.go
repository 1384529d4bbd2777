package command_test

import (
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/monitor"
)

var posthouse = clitest.Of(monitor.Commands)

func TestMain(m *testing.M) { clitest.Main(m) }

// `connection ls` has a --user of its own. One before the command's name is still the global flag.
func TestGlobalFlagIsNotTakenForACommandsOwn(t *testing.T) {
	var filter string
	api := clitest.FakeNode(t, http.StatusOK, func(w http.ResponseWriter, r *http.Request) {
		filter = r.URL.Query().Get("user")
		io.WriteString(w, "{}")
	})
	t.Setenv("POSTHOUSE_PASSWORD", "secret")
	for _, global := range []string{"--user admin", "--user=admin", "-o json --user admin"} {
		for own, want := range map[string]string{"": "", "--user bob": "bob"} {
			args := strings.Fields(global + " --api " + api + " connection ls " + own)
			if code, _, stderr := posthouse.Run(args...); code != 0 || filter != want {
				t.Errorf("%s: exit %d, filter %q: %s", args, code, filter, stderr)
			}
		}
	}
}

func TestMissingArgumentsAreNamed(t *testing.T) {
	code, _, stderr := posthouse.Run("network", "paths")
	if code != exit.Usage || !strings.Contains(stderr, "posthouse network paths ADDRESS") {
		t.Errorf("exit %d, %s", code, stderr)
	}
}
