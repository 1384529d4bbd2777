package human

import (
	"fmt"
	"regexp"
	"strings"
	"time"
)

// isoTime matches a date, an optional time of day and an optional zone, in the extended or the basic format of ISO 8601.
var isoTime = regexp.MustCompile(`^(\d{4})-?(\d\d)-?(\d\d)(?:[T ](\d\d?):?(\d\d)(?::?(\d\d(?:[.,]\d+)?))? ?(Z|UTC|[+-]\d\d(?::?\d\d)?)?)?$`)

// ParseTime parses a time in the usual spellings of ISO 8601, such as 2030-01-31, 2030-01-31 08:00, 2030-01-31T08:00:00.5+0100 or
// 20300131T080000Z. A time without a zone is local. Digits alone are not a time, because they can be a sequence number.
func ParseTime(text string) (at time.Time, ok bool) {
	m := isoTime.FindStringSubmatch(strings.ToUpper(text))
	if m == nil || len(text) < len(time.DateOnly) {
		return at, false
	}
	zone := strings.NewReplacer(":", "", "UTC", "Z").Replace(m[7])
	zoneLayout := map[int]string{len("Z"): "Z07", len("+01"): "Z07", len("+0100"): "Z0700"}[len(zone)]
	regular := fmt.Sprintf("%s%s%s %02s:%02s:%02s%s", m[1], m[2], m[3], m[4], m[5], m[6], zone)
	at, err := time.ParseInLocation("20060102 15:04:05"+zoneLayout, regular, time.Local)
	return at, err == nil
}

// NormalizeTime converts a time that ParseTime accepts to RFC 3339, which nodes expect. It returns any other text unchanged.
func NormalizeTime(text string) string {
	if at, ok := ParseTime(text); ok {
		return at.UTC().Format(time.RFC3339Nano)
	}
	return text
}
