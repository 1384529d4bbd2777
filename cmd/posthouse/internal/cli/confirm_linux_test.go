package cli

import (
	"encoding/json"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestCommandsAskAgainIfABacklogHasGrownDuringTheQuestion(t *testing.T) {
	clitest.InTempDir(t, map[string]string{"file.yaml": "policies: []"})
	effect := func(n uint64) admin.PolicyChange {
		return admin.PolicyChange{Subscriptions: []admin.LimitsChange{{Drops: n}}}
	}
	for line, preview := range map[string]func(backlog uint64) any{
		"apply -f file.yaml": func(n uint64) any { return admin.ApplyResult{Effect: effect(n)} },
		"apply -f file.yaml --prune": func(n uint64) any {
			return admin.ApplyResult{Effect: admin.PolicyChange{Retention: []admin.RetentionChange{{Drops: n}}}}
		},
		"queue rm jobs":           func(n uint64) any { return admin.Subscription{Messages: n} },
		"subscription rm a --now": func(n uint64) any { return admin.Subscription{Messages: n} },
		"subscription seek a --to latest": func(n uint64) any {
			return admin.SeekResult{Skipped: admin.Amount{Messages: n}}
		},
		"subscription set a --max-messages 1": func(n uint64) any {
			return admin.LimitsPreview{Drops: map[string]admin.Amount{"max-messages": {Messages: n}}}
		},
	} {
		t.Run(line, func(t *testing.T) {
			var backlog, changes atomic.Uint64
			backlog.Store(1)
			api := clitest.FakeNode(t, http.StatusOK, func(w http.ResponseWriter, r *http.Request) {
				var body struct{ DryRun bool }
				json.NewDecoder(r.Body).Decode(&body)
				if r.Method != http.MethodGet && !r.URL.Query().Has("dry-run") && !body.DryRun {
					changes.Add(1)
				}
				json.NewEncoder(w).Encode(preview(backlog.Load()))
			})
			terminal := clitest.NewTerminal(t, 100, 24)
			root := posthouse()
			root.SetIn(terminal.Program)
			root.SetOut(terminal.Program)
			root.SetErr(terminal.Program)
			exited := make(chan int, 1)
			go func() {
				exited <- command.Main(t.Context(), root, append(strings.Fields(line), "--api", api), terminal.Program)
			}()

			terminal.Await(t, "1 message")
			backlog.Store(500)
			terminal.User.WriteString("y\n")
			terminal.Await(t, "500 messages")
			if changes.Load() != 0 {
				t.Fatal("the command has dropped 500 messages after a question about 1")
			}
			backlog.Store(600) // a busy backlog must not cause questions forever
			terminal.User.WriteString("y\n")
			if code := <-exited; code != 0 || changes.Load() != 1 {
				t.Errorf("exit code %d after %d changes", code, changes.Load())
			}
		})
	}
}
