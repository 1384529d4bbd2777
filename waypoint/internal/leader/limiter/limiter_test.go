package limiter

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

func TestG06SuspensionBeginsBeforeTheFirstMessageThatDoesNotFit(t *testing.T) {
	// The batch appends the messages 1 to 5, of 10 bytes each, to an empty feed.
	var appended FeedAppend
	for seq := uint64(1); seq <= 5; seq++ {
		before := appended.Added
		appended.Added = before.Add(shard.Totals{Messages: 1, Bytes: 10})
		appended.Messages = append(appended.Messages, message.Message{Seq: seq, Before: before, After: appended.Added})
	}
	for limits, want := range map[model.Limits]string{
		{MaxMessages: 5, Overflow: model.OverflowDropNewest}: "",
		{MaxMessages: 3, Overflow: model.OverflowDropNewest}: "max-messages after 3",
		{MaxBytes: 25, Overflow: model.OverflowDropNewest}:   "max-bytes after 2",
		{MaxBytes: 5, Overflow: model.OverflowSuspend}:       "suspended after 0",
	} {
		var b batch.Batch
		suspendIfFull(&b, &appended, &shard.Cursor{Limits: limits}, 0, nil)
		got := ""
		for _, op := range b.Cmd.SuspendCursor {
			got += fmt.Sprintf("%s after %d", op.Cause, op.At.Seq)
		}
		if got != want {
			t.Errorf("%+v: got %q, want %q", limits, got, want)
		}
	}
}
