package ingest

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

func TestG15LongListCountsAsWork(t *testing.T) {
	list := strings.Repeat("sales.refund.europe.west.#,", 63) + "sales.sent"
	p := publish{into: []*batchFeed{{view: shard.View{Address: list}}}}
	if got, least := p.storeWork(), work.Times(64, work.Segment); got < least {
		t.Errorf("got %v, want at least %v", got, least)
	}
}
