package output

import (
	"io"
	"strings"
	"testing"
)

func TestPromptYesNo(t *testing.T) {
	for answer, want := range map[string]bool{"y\n": true, " YES \n": true, "\n": false, "n\n": false, "": false, "yellow\n": false} {
		if got := PromptYesNo(strings.NewReader(answer), io.Discard, "Really?"); got != want {
			t.Errorf("reply %q: got %v", answer, got)
		}
	}
}
