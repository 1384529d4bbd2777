package exit

import (
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/client"
)

func TestANameInARefusalCannotForgeALine(t *testing.T) {
	for _, refusal := range []error{&admin.Error{Message: "z\nforged"}, &client.Error{Description: "z\nforged"}} {
		var out strings.Builder
		Report(&out, fmt.Errorf("failed:\n  %w", refusal))
		if want := "posthouse: failed:\n  z\\nforged"; !strings.HasPrefix(out.String(), want) {
			t.Errorf("%T: got %q, want the prefix %q", refusal, out.String(), want)
		}
	}
}
