package protocol

import (
	"strings"
	"testing"
)

func TestBothEndsChooseTheHighestCommonVersion(t *testing.T) {
	own := Range{3, 4}
	for peer, want := range map[Range]uint8{{}: 0, {1, 2}: 0, {2, 3}: 3, {3, 4}: 4, {4, 5}: 4, {5, 6}: 0} {
		here, err := own.Negotiate(peer)
		there, _ := peer.Negotiate(own)
		if here != want || there != want {
			t.Errorf("with %v the ends chose %d and %d, want %d", peer, here, there, want)
		}
		if refused := err != nil; refused != (want == 0) {
			t.Errorf("with %v the error is %v", peer, err)
		}
	}
}

func TestRefusalNamesBothRangesAndTheRemedy(t *testing.T) {
	_, err := Range{3, 4}.Negotiate(Range{1, 2})
	if err == nil || !strings.Contains(err.Error(), "versions 1 to 2, and the newer one 3 to 4; upgrade the older node") {
		t.Errorf("the error is %v", err)
	}
}
