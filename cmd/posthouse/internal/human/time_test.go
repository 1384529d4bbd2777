package human

import (
	"testing"
	"time"
)

func TestTimesInTheUsualSpellings(t *testing.T) {
	utc := time.Date(2030, 1, 31, 8, 0, 0, 0, time.UTC)
	local := time.Date(2030, 1, 31, 8, 0, 0, 0, time.Local)
	for want, spellings := range map[time.Time][]string{
		utc: {"2030-01-31T08:00:00Z", "2030-01-31t08:00z", "2030-01-31 08:00:00 UTC", "20300131T080000Z", "2030-01-31T09:00+01",
			"2030-01-31 09:00:00 +0100", "2030-01-31T02:30:00.000-05:30"},
		utc.Add(time.Second / 4): {"2030-01-31T08:00:00.25Z", "2030-01-31T08:00:00,25+00:00"},
		local:                    {"2030-01-31T08:00", "2030-01-31 08:00:00", "20300131T0800", "2030-01-31 8:00"},
		time.Date(2030, 1, 31, 0, 0, 0, 0, time.Local): {"2030-01-31"},
	} {
		for _, text := range spellings {
			if got, ok := ParseTime(text); !ok || !got.Equal(want) {
				t.Errorf("%s: got %v, %t, want %v", text, got, ok, want)
			}
		}
	}
	for _, text := range []string{"20300131", "203001310800", "2030-02-30", "2030-01-31T25:00", "01/02/2030", "2030-01-31 08:00 CET", "-2h"} {
		if got := NormalizeTime(text); got != text {
			t.Errorf("%s is taken for the time %s", text, got)
		}
	}
}
