package command_test

import (
	"encoding/json"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/broker"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/monitor"
	"github.com/posthouse/posthouse/waypoint/admin"
)

var posthouse = clitest.Of(broker.Commands, monitor.Commands)

func TestMain(m *testing.M) { clitest.Main(m) }

// `broker add` has a --url of its own. One before the command's name is still the global flag.
func TestGlobalFlagIsNotTakenForACommandsOwn(t *testing.T) {
	var got admin.CreateBrokerRequest
	api := clitest.FakeNode(t, http.StatusOK, func(w http.ResponseWriter, r *http.Request) {
		json.NewDecoder(r.Body).Decode(&got)
		io.WriteString(w, "{}")
	})
	for _, global := range []string{"--url amqp://site", "--url=amqp://site", "-o json --url amqp://site"} {
		args := strings.Fields(global + " --api " + api + " broker add hub --url amqp://hub")
		if code, _, stderr := posthouse.Run(args...); code != 0 || !slices.Equal(*got.URLs, []string{"amqp://hub"}) {
			t.Errorf("%s: exit %d, URLs %v: %s", global, code, got.URLs, stderr)
		}
	}
}

func TestMissingArgumentsAreNamed(t *testing.T) {
	code, _, stderr := posthouse.Run("network", "paths")
	if code != exit.Usage || !strings.Contains(stderr, "posthouse network paths ADDRESS") {
		t.Errorf("exit %d, %s", code, stderr)
	}
}
