package membership

import (
	"strings"
	"testing"
)

// A node's name may contain dots, which must not be taken for the start of the generation.
func TestServerIDNamesItsDirectoryAndNode(t *testing.T) {
	id := ServerID("a.example/3f9c", 2)
	if id != "a.example/3f9c.2" || DirectoryOf(id) != "a.example/3f9c" || NodeOf(id) != "a.example" {
		t.Errorf("server ID %q has directory %q and node %q", id, DirectoryOf(id), NodeOf(id))
	}
}

func TestValidNameRefusesSeparatorsAndExtremeLengths(t *testing.T) {
	for name, want := range map[string]bool{
		"Node-1_a.example":       true,
		strings.Repeat("a", 128): true,
		strings.Repeat("a", 129): false,
		"":                       false,
		"a/b":                    false,
		"a b":                    false,
	} {
		if got := ValidName(name); got != want {
			t.Errorf("ValidName(%q) = %t, want %t", name, got, want)
		}
	}
}
