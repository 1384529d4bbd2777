package messaging

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/router/amqp"
)

// exportOf returns an export with one message for each ID. A nil ID stands for a message without one.
func exportOf(ids ...any) string {
	var lines strings.Builder
	for _, id := range ids {
		m := amqp.Message{Properties: &amqp.Properties{MessageID: id}, Value: "body"}
		_ = json.NewEncoder(&lines).Encode(map[string]any{"encoded": m.Append(nil)})
	}
	return lines.String()
}

// A repeated ID starts a new segment. A rerun with --from puts each line into the same segment as the first run.
func TestImportSegmentsHaveNoRepeatedID(t *testing.T) {
	export := strings.TrimSuffix(exportOf("a", "b", nil, nil, "a", "b", uint64(7), uint64(7)), "\n")
	want := []int{0, 0, 0, 0, 1, 1, 1, 2}
	for from := 1; from <= len(want)+1; from++ {
		r := exportReader{lines: bufio.NewReader(strings.NewReader(export)), from: from, ids: map[uint64]bool{}}
		var got []int
		_, err := r.read()
		for ; err == nil; _, err = r.read() {
			got = append(got, r.segment)
		}
		if !errors.Is(err, io.EOF) || !slices.Equal(got, want[from-1:]) {
			t.Errorf("from line %d: got the segments %v and %v, want %v", from, got, err, want[from-1:])
		}
	}
}

func TestImportStopsAtABadLineAndSaysHowToContinue(t *testing.T) {
	for line, want := range map[string]string{
		`order 4711`:         "line 3: not a line of `posthouse subscription export`",
		`{"body":"x"}`:       `line 3: the field "encoded" is missing`,
		`{"encoded":"AAAA"}`: `line 3: the field "encoded" is not an AMQP message`,
		`{"encoded":"AFN3oQ`: "line 3: not a line of",
	} {
		input := exportOf("a", "b") + line + "\n" + exportOf("c")
		url, accepted := scriptedNode(t, connScript{credit: 10, accepts: true})
		code, out, stderr := posthouse.RunWithInput(strings.NewReader(input), "pub", "jobs", "--import", "-", "--producer", "p", "--url", url)
		hasAdvice := strings.Contains(stderr, "Imported 2 messages before that line. To continue, rerun with --producer p --from 3")
		if ids := accepted(); code != exit.Unsent || len(ids) != 2 || !strings.Contains(stderr, want) || !hasAdvice {
			t.Errorf("%s: exit %d, and the node accepted %v: %s%s", line, code, ids, out, stderr)
		}

		url, accepted = scriptedNode(t, connScript{credit: 10, accepts: true})
		code, out, stderr = posthouse.RunWithInput(strings.NewReader(input), "pub", "jobs", "--import", "-", "--from", "4", "--url", url)
		if ids := accepted(); code != 0 || fmt.Sprint(ids) != "map[c:true]" {
			t.Errorf("%s, skipped: exit %d, and the node accepted %v: %s%s", line, code, ids, out, stderr)
		}
	}
}

func TestImportRefusesFlagsThatItWouldIgnore(t *testing.T) {
	for _, extra := range []string{"body", "--lines", "--count=2", "--ttl=1h", "--property=a=b"} {
		code, _, stderr := posthouse.Run("pub", "jobs", "--import", "-", extra)
		if code != exit.Usage || !strings.Contains(stderr, "--import cannot be used with") {
			t.Errorf("%s: exit %d: %s", extra, code, stderr)
		}
	}
}
