package command

import (
	"strings"
	"testing"
)

func TestPositionMayOmitTheSignOfADuration(t *testing.T) {
	signed, signedErr := ParsePosition("to", "-2h")
	unsigned, unsignedErr := ParsePosition("to", "2h")
	if signedErr != nil || unsignedErr != nil || signed != unsigned {
		t.Errorf("-2h gives %q, %v, and 2h gives %q, %v", signed, signedErr, unsigned, unsignedErr)
	}
}

func TestInvalidPositionsAreExplained(t *testing.T) {
	for text, want := range map[string]string{"+2h": "is not in the past", "yesterday": "is not a position"} {
		if _, err := ParsePosition("to", text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got error %v, want %q", text, err, want)
		}
	}
}
