package wire

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/storage/protocol"
)

func TestG12RoutersTwoReleasesApartAreRefused(t *testing.T) {
	local := &Local{Cluster: "test", Node: "a"}
	peer := func(version uint8) *amqp.Open {
		return &amqp.Open{Properties: map[amqp.Symbol]any{
			PropCluster: "test", PropNode: "b", PropMinVersion: version - 1, PropMaxVersion: version,
		}}
	}
	if _, err := local.CheckOpen(peer(protocol.Version + 1)); err != nil {
		t.Errorf("the next release is refused: %v", err)
	}
	if _, err := local.CheckOpen(peer(protocol.Version + 2)); err == nil || !strings.Contains(err.Description, "upgrade the older node") {
		t.Errorf("the release after the next: got %v, want a refusal with the remedy", err)
	}
}
