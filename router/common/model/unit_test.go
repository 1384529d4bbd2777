package model

import (
	"testing"
	"time"
)

func TestDurationsAndSizesParseOnlyInValidForms(t *testing.T) {
	for text, want := range map[string]time.Duration{"7d": 168 * time.Hour, "1d12h": 36 * time.Hour, "250ms": 250 * time.Millisecond, "0s": 0, "0d": 0} {
		if got, err := ParseDuration(text); err != nil || got != want {
			t.Errorf("ParseDuration(%q) = %v, %v", text, got, err)
		}
	}
	for _, text := range []string{"", "7", "-1s", "d", "1.5d", "999999999d"} {
		if got, err := ParseDuration(text); err == nil {
			t.Errorf("ParseDuration(%q) = %v", text, got)
		}
	}
	for text, want := range map[string]int64{"0": 0, "1024": 1024, "64KiB": 65536, "1.5GiB": 3 << 29, "10MB": 10_000_000, "2G": 2 << 30, "5 MiB": 5 << 20, "2kB": 2000, "2KB": 2000, "2kb": 2000, "64mib": 64 << 20, "7B": 7} {
		if got, err := ParseSize(text); err != nil || got != want {
			t.Errorf("ParseSize(%q) = %v, %v", text, got, err)
		}
	}
	for _, text := range []string{"", "MiB", "-1", "much", "nan", "inf", "9999999999TiB", "1 2KiB"} {
		if got, err := ParseSize(text); err == nil {
			t.Errorf("ParseSize(%q) = %v", text, got)
		}
	}
}

func TestNumbersParseAsPeopleWriteThem(t *testing.T) {
	const day = 24 * 3600 * 1000
	for unit, valid := range map[Unit]map[string]uint64{
		Count:  {"50,000": 50_000, "1,234,567": 1_234_567, "50_000": 50_000},
		Bytes:  {"10Gi": 10 << 30, "512Mi": 512 << 20, "1,024": 1024, "1,024 KiB": 1 << 20},
		Millis: {"1w": 7 * day, "2w1d12h": 15.5 * day, "1d 11h 60m": 1.5 * day},
	} {
		for text, want := range valid {
			if got, err := unit.Parse(text); err != nil || got != want {
				t.Errorf("%v %q = %d, %v; want %d", unit, text, got, err, want)
			}
		}
		for _, text := range []string{"1,5", "1,5Gi", "0,500", "50,00", ",000", "10i", "w", "1d1w", "1 2h", "99999w", "1w-1h"} {
			if got, err := unit.Parse(text); err == nil {
				t.Errorf("%v %q = %d; want an error", unit, text, got)
			}
		}
	}
	if start, err := ParseStart("50,000"); err != nil || start.Seq != 50_000 {
		t.Errorf("ParseStart(50,000) = %+v, %v", start, err)
	}
}
