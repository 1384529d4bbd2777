package operations

import (
	"strings"
	"testing"
)

func TestOnlyACustomNameOfASingleNodeNamesASite(t *testing.T) {
	for members, want := range map[string]string{"plant7": "plant7", "posthouse": "", "a": "", "mq-posthouse-0": "", "x y z": ""} {
		if got := defaultSite(strings.Fields(members)); got != want {
			t.Errorf("the members %q: got the site %q, want %q", members, got, want)
		}
	}
}
