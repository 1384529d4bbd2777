package node

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"time"

	"github.com/posthouse/posthouse/storage/tick"
)

// topicsFile, in the data directory, is a JSON list of the addresses and patterns that the router knows to be topics because of
// their non-durable subscribers. After a restart, a publisher may reconnect before its subscriber, and its durable messages must
// not be rejected meanwhile (G16). The file is only a cache, so a node starts without it.
const topicsFile = "topics"

// After each write, the node pauses for topicsPause, plus a second for every topicsBytesPerSecond in the file. That bounds the
// load that short-lived subscribers put on the disk.
const (
	topicsPause          = time.Second
	topicsBytesPerSecond = 512 << 10
)

// loadTopics returns the names in the file, or nil if the file is missing or damaged.
func loadTopics(path string, log *slog.Logger) (names []string) {
	text, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(text, &names)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		log.Warn("ignoring the stored topics; durable messages to a topic are rejected until it has a subscriber", "path", path, "error", err)
		return nil
	}
	return names
}

// saveTopics writes the result of list to the file after each signal on changed. When ctx is done, it writes any last change.
func saveTopics(ctx context.Context, path string, list func() []string, changed <-chan struct{}, log *slog.Logger) {
	failed := false
	for stopping := false; !stopping; {
		if !failed {
			select {
			case <-changed:
			case <-ctx.Done():
				if len(changed) == 0 {
					return
				}
			}
		}
		stopping = ctx.Err() != nil
		text, _ := json.Marshal(list()) // strings always encode
		err := replaceFile(path, text)
		if err != nil && !failed {
			log.Warn("cannot store the topics; retrying", "path", path, "error", WithRemedy(err))
		}
		failed = err != nil
		tick.Sleep(ctx, topicsPause+time.Duration(len(text))*time.Second/topicsBytesPerSecond)
	}
}
