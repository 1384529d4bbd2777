package logqueue

import (
	"fmt"
	"strings"
	"testing"
)

func TestTailKeepsTheNewestWholeLines(t *testing.T) {
	var tail Tail
	long := strings.Repeat("x", maxBytes/2)
	for _, line := range []string{"first" + long, "second" + long, "third"} {
		fmt.Fprintln(&tail, line)
	}
	if got := strings.ReplaceAll(string(tail.Bytes()), long, ""); got != "second\nthird\n" {
		t.Errorf("the tail is %.40q", got)
	}
}
