package disk

import (
	"testing"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

func TestG15UploadsBeyondTheFreeSpaceLeaveEachUserASmallPart(t *testing.T) {
	const shards = 2
	l := NewUploadLimiter(nil, shards, func() *UploadSpace { return &UploadSpace{Used: 1001, Free: 1000} })
	l.Measure()
	bobs, alices := shard.UploadID{Stream: 1, Upload: 1}, shard.UploadID{Stream: 1, Upload: 2}
	if refusal := l.Admit(bobs, "bob", 250); refusal != nil {
		t.Errorf("bob's small part is refused: %v", refusal)
	}
	if l.Admit(bobs, "bob", 1) == nil {
		t.Error("bob may exceed his small part")
	}
	if refusal := l.Admit(alices, "alice", 250); refusal != nil {
		t.Errorf("alice is refused because of bob: %v", refusal)
	}
}
