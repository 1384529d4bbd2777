package ingest

import (
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Otherwise small messages with long origins would make a command many times as large as its limit.
func TestG15OriginCountsTowardTheCommand(t *testing.T) {
	names := slices.Repeat([]string{strings.Repeat("n", 60)}, 32)
	item := rpc.PublishItem{Address: "a", Origin: &model.Origin{Patterns: names, ReverseBacklogs: names}}
	c := shard.Command{Publish: []shard.StreamPublish{{Address: item.Address, Origin: &shard.Origin{Origin: *item.Origin}}}}
	if counted, encoded := publishBytes(&item), len(c.Encode(nil)); counted < int64(encoded) {
		t.Errorf("a publish of %d bytes counts as %d", encoded, counted)
	}
}
