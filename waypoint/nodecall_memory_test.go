package waypoint

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG07EdgeResponseMemory(t *testing.T) {
	listOfZeros := func(rows int) []byte { return []byte("[0" + strings.Repeat(",0", rows-1) + "]") }
	for name, body := range map[string][]byte{
		"as many rows as allowed":  listOfZeros(maxEdgeResponseRows),
		"as many items as allowed": listOfZeros(maxEdgeResponseItems),
	} {
		testenv.LimitMemory(t, name, 40<<20, 8<<20, func() any {
			var rows []admin.Connection // the largest row that an edge reports
			if checkEdgeResponse(body) == nil {
				_ = json.Unmarshal(body, &rows) // it reports the wrong type only after it has decoded the whole list
			}
			return rows
		})
	}

	// An honest edge cuts a list at 1 MiB, so its shortest rows give the most rows.
	for _, row := range []any{admin.AccountSummary{Name: "a"}, admin.AddressSummary{Address: "a"}} {
		encoded, _ := json.Marshal(row)
		body, _ := json.Marshal(slices.Repeat([]any{row}, (1<<20)/len(encoded)))
		if err := checkEdgeResponse(body); err != nil {
			t.Errorf("a full list of %T is refused: %v", row, err)
		}
	}
}
