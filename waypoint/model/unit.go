package model

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
)

// Sizes and durations are written alike wherever a limit can be: in the configuration, on the command line, in the admin API and in
// link properties.

// ParseDuration reads Go's durations (1h30m, 250ms) and days (7d).
func ParseDuration(s string) (time.Duration, error) {
	rest, days := s, int64(0)
	if head, tail, ok := strings.Cut(s, "d"); ok {
		n, err := strconv.ParseInt(head, 10, 64)
		if err != nil || n < 0 || n > 100_000 {
			return 0, badDuration(s)
		}
		days, rest = n, tail
	}
	var d time.Duration
	if rest != "" {
		var err error
		if d, err = time.ParseDuration(rest); err != nil || d < 0 {
			return 0, badDuration(s)
		}
	} else if days == 0 && s != "0d" {
		return 0, badDuration(s)
	}
	d += time.Duration(days) * 24 * time.Hour
	if d < 0 {
		return 0, badDuration(s)
	}
	return d, nil
}

func badDuration(s string) error {
	return fmt.Errorf("%q is not a duration; write a number with its unit, e.g. 500ms, 30s, 10m, 12h, 7d", s)
}

var units = []struct {
	suffix string
	bytes  int64
}{
	{"kib", 1 << 10}, {"mib", 1 << 20}, {"gib", 1 << 30}, {"tib", 1 << 40},
	{"kb", 1e3}, {"mb", 1e6}, {"gb", 1e9}, {"tb", 1e12},
	{"k", 1 << 10}, {"m", 1 << 20}, {"g", 1 << 30}, {"t", 1 << 40}, {"b", 1},
}

// ParseSize reads bytes (1048576) and sizes with a unit in any case (64KiB, 1.5GiB, 10MB, 2kB; K, M, G and T are binary).
func ParseSize(s string) (int64, error) {
	number, factor := strings.ToLower(strings.TrimSpace(s)), int64(1)
	for _, u := range units {
		if strings.HasSuffix(number, u.suffix) {
			number, factor = strings.TrimSpace(strings.TrimSuffix(number, u.suffix)), u.bytes
			break
		}
	}
	f, err := strconv.ParseFloat(number, 64)
	if err != nil || f < 0 || math.IsNaN(f) || f*float64(factor) > math.MaxInt64/2 {
		return 0, fmt.Errorf("%q is not a size; write bytes or a number with its unit, e.g. 64KiB, 512MiB, 1GiB", s)
	}
	return int64(f * float64(factor)), nil
}

// FormatDuration writes a duration so that ParseDuration reads it, whole days as days.
func FormatDuration(d time.Duration) string {
	const day = 24 * time.Hour
	switch {
	case d >= day && d%day == 0:
		return strconv.FormatInt(int64(d/day), 10) + "d"
	case d >= time.Hour && d%time.Hour == 0:
		return strconv.FormatInt(int64(d/time.Hour), 10) + "h"
	case d >= time.Minute && d%time.Minute == 0:
		return strconv.FormatInt(int64(d/time.Minute), 10) + "m"
	}
	return d.String()
}

// formatSize writes a size so that ParseSize reads the same, not one that is rounded.
func formatSize(n uint64) string {
	for i, suffix := range []string{"TiB", "GiB", "MiB", "KiB"} {
		if unit := uint64(1) << (10 * (4 - i)); n >= unit && n%unit == 0 {
			return strconv.FormatUint(n/unit, 10) + suffix
		}
	}
	return strconv.FormatUint(n, 10)
}

// Unit is a kind of number.
type Unit uint8

// Kinds of limits.
const (
	Count Unit = iota
	Bytes
	Millis // a duration, at least a millisecond if it is not 0
)

// parseLimit reads a quantity above 0, or none.
func (q Unit) parseLimit(to *uint64, text string, orNone bool) error {
	if text == "none" && orNone {
		*to = Unlimited
		return nil
	}
	n, err := q.Parse(text)
	switch {
	case err != nil || n > 0:
	case orNone:
		err = fmt.Errorf("%q would keep nothing; write none where there is to be no limit", text)
	default:
		err = fmt.Errorf("%q is nothing at all; leave it out", text)
	}
	if err == nil {
		*to = n
	}
	return err
}

// FormatLimit is what a policy says, which may be none; "" for 0, which says nothing.
func (q Unit) FormatLimit(n uint64) string {
	switch n {
	case 0:
		return ""
	case Unlimited:
		return "none"
	}
	return q.Format(n)
}

// Parse reads a quantity.
func (q Unit) Parse(s string) (uint64, error) {
	switch q {
	case Bytes:
		n, err := ParseSize(s)
		return uint64(n), err
	case Millis:
		d, err := ParseDuration(s)
		if err == nil && d > 0 && d < time.Millisecond {
			err = fmt.Errorf("%q is below 1ms", s)
		}
		return uint64(d.Milliseconds()), err
	}
	n, err := strconv.ParseInt(strings.ReplaceAll(s, "_", ""), 10, 64)
	if err != nil || n < 0 {
		return 0, fmt.Errorf("%q is not a whole number from 0 on", s)
	}
	return uint64(n), nil
}

// Format writes a quantity so that Parse reads the same.
func (q Unit) Format(n uint64) string {
	switch q {
	case Bytes:
		return formatSize(n)
	case Millis:
		return FormatDuration(time.Duration(min(n, math.MaxInt64/uint64(time.Millisecond))) * time.Millisecond)
	}
	return strconv.FormatUint(n, 10)
}

// String returns the placeholder for a value of this unit in help texts.
func (q Unit) String() string { return [...]string{"N", "SIZE", "DURATION"}[q] }
