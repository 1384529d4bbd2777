package ingest

import (
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func TestG13SiteCannotHideMessagesFromOtherUsers(t *testing.T) {
	feed := &batchFeed{byName: map[subscriptionName]uint64{{"site", "down"}: 1, {"alice", "down"}: 2, {"alice", "audit"}: 3}}
	p := publish{stream: new(Stream), item: rpc.PublishItem{User: "site", Origin: &model.Origin{ReverseBacklogs: []string{"down", "audit"}}}}
	if got := p.echoesIn(feed); !slices.Equal(got, []uint64{1}) {
		t.Errorf("the message is kept out of subscriptions %v, want only the site's own", got)
	}
}
