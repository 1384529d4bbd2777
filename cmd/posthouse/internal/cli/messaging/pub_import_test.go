package messaging

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// exportOf returns an export with one message for each ID.
func exportOf(ids ...any) string {
	var lines strings.Builder
	for i, id := range ids {
		m := amqp.Message{Properties: &amqp.Properties{MessageID: id}, Value: "body"}
		_ = json.NewEncoder(&lines).Encode(map[string]any{"sequence": 10 * (i + 1), "encoded": m.Append(nil)})
	}
	return lines.String()
}

// runImport runs an import to a queue of a fake node.
func runImport(url, input string, flags ...string) (code int, out, stderr string) {
	args := append([]string{"pub", "/queues/jobs", "--import", "-", "--url", url}, flags...)
	return posthouse.RunWithInput(strings.NewReader(input), args...)
}

func fileWith(t *testing.T, content string) (path string) {
	path = filepath.Join(t.TempDir(), "export.jsonl")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestImportStopsAtABadLineAndSaysHowToContinue(t *testing.T) {
	for line, want := range map[string]string{
		`order 4711`:         "line 3: not a line of `posthouse subscription export`",
		`{"body":"x"}`:       `line 3: the field "encoded" is missing`,
		`{"encoded":"AFN3oQ`: "line 3: not a line of",
	} {
		input := exportOf("a", "b") + line + "\n" + strings.TrimSuffix(exportOf("c"), "\n")
		url, accepted := scriptedNode(t, connScript{credit: 10, accepts: true})
		code, out, stderr := runImport(url, input)
		hasAdvice := strings.Contains(stderr, "Imported 2 messages before that line. To continue, repeat the export with --at 21,")
		if ids := accepted(); code != exit.Unsent || len(ids) != 2 || !strings.Contains(stderr, want) || !hasAdvice {
			t.Errorf("%s: exit %d, and the node accepted %v: %s%s", line, code, ids, out, stderr)
		}

		url, accepted = scriptedNode(t, connScript{credit: 10, accepts: true})
		code, out, stderr = runImport(url, "", "--import", fileWith(t, input), "--from", "4")
		if ids := accepted(); code != 0 || fmt.Sprint(ids) != "map[c:true]" || !strings.HasPrefix(stderr, "warning: cannot check") {
			t.Errorf("%s, skipped: exit %d, and the node accepted %v: %s%s", line, code, ids, out, stderr)
		}
	}
}

func TestImportWarnsWhenItResends(t *testing.T) {
	url, accepted := scriptedNode(t, connScript{credit: 2}, connScript{credit: 10, accepts: true})
	code, out, stderr := runImport(url, exportOf("a", "b", "c"), "--window", "2")
	if ids := accepted(); code != 0 || len(ids) != 3 || !strings.Contains(stderr, "each may be stored twice (/queues/jobs: 2)") {
		t.Errorf("exit %d, and the node accepted %v: %s%s", code, ids, out, stderr)
	}
}

// The policy can already apply at the start, or only after a reconnect.
func TestImportRefusesAnAddressThatDeduplicatesByContainer(t *testing.T) {
	deduplicates := connScript{credit: 10, accepts: true, deduplicatesAll: true}
	for _, scripts := range [][]connScript{{deduplicates}, {{credit: 1}, deduplicates}} {
		url, accepted := scriptedNode(t, scripts...)
		code, out, stderr := runImport(url, exportOf("a", "a"))
		if ids := accepted(); code == 0 || len(ids) != 0 || !strings.Contains(stderr, `set "deduplicate: producer"`) {
			t.Errorf("exit %d, and the node accepted %v: %s%s", code, ids, out, stderr)
		}
	}
}

func TestImportSendsNothingIfItCannotCheckForAReceiver(t *testing.T) {
	otherCluster := func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == admin.PathWhoAmI {
			clitest.RespondWith(admin.Identity{Roles: []string{"monitor"}})(w, r)
			return
		}
		clitest.RespondWith(admin.Address{Queue: true, Subscriptions: 1})(w, r)
	}
	for api, want := range map[string]string{
		"http://127.0.0.1:1": "unreachable",
		clitest.FakeNode(t, http.StatusOK, clitest.RespondWith(admin.Identity{LoginRequired: true})): "not a monitor",
		clitest.FakeNode(t, http.StatusOK, otherCluster):                                             "does not list this publisher",
	} {
		url, accepted := scriptedNode(t, connScript{credit: 10, accepts: true})
		code, _, stderr := posthouse.RunWithInput(strings.NewReader(exportOf("a")), "pub", "jobs", "--import", "-", "--url", url, "--api", api)
		if ids := accepted(); code == 0 || len(ids) != 0 || !strings.Contains(stderr, want) || !strings.Contains(stderr, "/queues/NAME") {
			t.Errorf("%s: exit %d, and the node accepted %v: %s", want, code, ids, stderr)
		}
	}
}

func TestImportRefusesArgumentsThatItCannotHonor(t *testing.T) {
	for extra, want := range map[string]string{
		"body":           "pass exactly one of",
		"--lines":        "pass exactly one of",
		"--count=2":      "--import cannot be used with --count",
		"--ttl=1h":       "--import cannot be used with --ttl",
		"--property=a=b": "--import cannot be used with --property",
		"--producer=p":   "--import cannot be used with --producer",
		"--from=3":       "--from cannot be used when the import reads a pipe",
	} {
		code, _, stderr := runImport("amqp://127.0.0.1:1", exportOf("a"), extra)
		if code != exit.Usage || !strings.Contains(stderr, want) {
			t.Errorf("%s: exit %d: %s", extra, code, stderr)
		}
	}
}
