package node

import (
	"encoding/json"
	"os"
	"path/filepath"
	"time"
)

// startsFile lists, in the data directory, a member's latest starts since its last orderly stop. Each start but the first has
// therefore followed a crash, which includes a SIGKILL and a power loss.
const startsFile = "starts"

const (
	// A member keeps crashing if it has restarted after crashLoopCrashes crashes within crashLoopPeriod.
	crashLoopCrashes = 3
	crashLoopPeriod  = 10 * time.Minute
	// maxCrashLoopHold bounds how long such a member must run before it counts as healthy again.
	maxCrashLoopHold = time.Minute
)

// recordStart adds this start to startsFile. If the member keeps crashing, recordStart returns the time until which the member
// does not count as healthy. That is twice the recent interval between its crashes, so the next crash would come first.
func (n *Node) recordStart() (crashingUntil time.Time) {
	path, now := filepath.Join(n.cfg.Data, startsFile), time.Now()
	var starts []time.Time
	if text, err := os.ReadFile(path); err != nil || json.Unmarshal(text, &starts) != nil {
		starts = nil // the history is not worth a failed start
	}
	starts = append(starts[max(len(starts)-crashLoopCrashes, 0):], now)
	text, _ := json.Marshal(starts) // cannot fail
	if err := replaceFile(path, text); err != nil {
		n.log.Warn("cannot record this start, so the status may miss repeated crashes", "error", err)
	}
	if len(starts) <= crashLoopCrashes || now.Sub(starts[1]) > crashLoopPeriod {
		return time.Time{}
	}
	return now.Add(min(now.Sub(starts[1]), maxCrashLoopHold))
}

// recordStop notes that the member has not crashed. The data directory must still be locked.
func (n *Node) recordStop() {
	_ = os.Remove(filepath.Join(n.cfg.Data, startsFile)) // at worst, this stop counts as a crash
}
