package wire

import (
	"slices"
	"strings"
	"testing"
)

func TestG07WantedAddressesAreBounded(t *testing.T) {
	flood := append([]string{strings.Repeat("x", 30_000)}, slices.Repeat([]string{"a"}, 10_000)...)
	got := WantedAddresses(WantedProperties(flood))
	if !slices.Equal(got, flood[1:17]) {
		t.Errorf("got %d addresses, want 16 short ones", len(got))
	}
}
