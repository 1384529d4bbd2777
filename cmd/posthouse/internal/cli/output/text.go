package output

import (
	"cmp"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Now is the clock that Ago reads. Tests replace it.
var Now = time.Now

// Ago formats the time since t. A time in the future, from a node whose clock is ahead, gives 0s.
func Ago(t time.Time) string { return human.Age(max(Now().Sub(t), 0).Truncate(time.Second)) }

// Size formats a number of bytes. A negative number means that there is no cap, and gives "any".
func Size(n int64) string {
	if n < 0 {
		return "any"
	}
	return config.FormatSize(n)
}

// OrNone returns s, or "none" if s is empty.
func OrNone(s string) string { return cmp.Or(s, "none") }

// UpDown returns "up" or "down".
func UpDown(up bool) string {
	if up {
		return "up"
	}
	return "down"
}

// DiskFree formats a member's free disk space, or returns "" if it is unknown.
func DiskFree(n admin.Member) string {
	if n.DiskFree <= 0 {
		return ""
	}
	return config.FormatSize(n.DiskFree)
}
