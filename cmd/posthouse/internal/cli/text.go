package cli

import (
	"cmp"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// timeNow is the clock that ago reads. Tests replace it.
var timeNow = time.Now

// ago formats the time since t. A time in the future, from a node whose clock is ahead, gives 0s.
func ago(t time.Time) string { return human.Age(max(timeNow().Sub(t), 0).Truncate(time.Second)) }

func sizeText(n int64) string {
	if n < 0 {
		return "any"
	}
	return config.FormatSize(n)
}

func none(s string) string { return cmp.Or(s, "none") }

func upDown(up bool) string {
	if up {
		return "up"
	}
	return "down"
}

// freeDiskText formats a member's free disk space, or returns "" if it is unknown.
func freeDiskText(n admin.Member) string {
	if n.FreeDisk <= 0 {
		return ""
	}
	return config.FormatSize(n.FreeDisk)
}
