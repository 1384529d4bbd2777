package model

import (
	"cmp"
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// Counts, sizes and durations have the same syntax everywhere: in configuration, flags, the admin API and link properties.

// grouped matches a number with commas as thousands separators. It does not match a decimal comma, as in 1,5 or 0,500.
var grouped = regexp.MustCompile(`^[1-9]\d{0,2}(,\d{3})+(\.\d+)?$`)

// ungroup removes the separators from a number such as 50,000 or 50_000.
func ungroup(number string) string {
	if grouped.MatchString(number) {
		return strings.ReplaceAll(number, ",", "")
	}
	return strings.ReplaceAll(number, "_", "")
}

// ParseCount parses an integer from 0 to math.MaxInt64, with optional separators: 50000, 50,000 or 50_000.
func ParseCount(s string) (uint64, error) {
	n, err := strconv.ParseInt(ungroup(s), 10, 64)
	if err != nil || n < 0 {
		return 0, fmt.Errorf("%q is not a non-negative integer", s)
	}
	return uint64(n), nil
}

// durationParts splits a duration into weeks, days and a remainder. The number of digits is limited, so that the total number of
// days cannot overflow.
var durationParts = regexp.MustCompile(`^(?:(\d{1,6})w)?(?:(\d{1,6})d)?(.*)$`)

var spaceAfterUnit = regexp.MustCompile(`([a-z]) (\d)`)

// ParseDuration is like time.ParseDuration, but also accepts leading weeks and days (1w, 7d, 1d12h) and a space between the parts
// (3h 20m). A negative duration is an error.
func ParseDuration(s string) (time.Duration, error) {
	parts := durationParts.FindStringSubmatch(spaceAfterUnit.ReplaceAllString(s, "$1$2"))
	if s == "" || parts == nil {
		return 0, badDuration(s)
	}
	weeks, _ := strconv.Atoi(parts[1]) // an absent part is 0
	days, _ := strconv.Atoi(parts[2])
	days += 7 * weeks
	d, err := time.ParseDuration(cmp.Or(parts[3], "0"))
	if err != nil || d < 0 || days > 100_000 {
		return 0, badDuration(s)
	}
	d += time.Duration(days) * 24 * time.Hour
	if d < 0 { // the sum has overflowed
		return 0, badDuration(s)
	}
	return d, nil
}

func badDuration(s string) error {
	return fmt.Errorf("%q is not a duration; use a number and a unit, such as 500ms, 30s, 10m, 12h or 7d", s)
}

var units = []struct {
	suffix string
	bytes  int64
}{
	{"kib", 1 << 10}, {"mib", 1 << 20}, {"gib", 1 << 30}, {"tib", 1 << 40},
	{"ki", 1 << 10}, {"mi", 1 << 20}, {"gi", 1 << 30}, {"ti", 1 << 40},
	{"kb", 1e3}, {"mb", 1e6}, {"gb", 1e9}, {"tb", 1e12},
	{"k", 1 << 10}, {"m", 1 << 20}, {"g", 1 << 30}, {"t", 1 << 40}, {"b", 1},
}

// ParseSize parses a number of bytes with an optional, case-insensitive unit: 1048576, 64KiB, 1.5GiB, 10Gi, 10MB. The units
// K, M, G and T are binary.
func ParseSize(s string) (int64, error) {
	number, factor := strings.ToLower(strings.TrimSpace(s)), int64(1)
	for _, u := range units {
		if before, ok := strings.CutSuffix(number, u.suffix); ok {
			number, factor = strings.TrimSpace(before), u.bytes
			break
		}
	}
	f, err := strconv.ParseFloat(ungroup(number), 64)
	if err != nil || f < 0 || math.IsNaN(f) || f*float64(factor) > math.MaxInt64/2 {
		return 0, fmt.Errorf("%q is not a size; use bytes or a number and a unit, such as 64KiB, 512MiB or 1GiB", s)
	}
	return int64(f * float64(factor)), nil
}

// FormatDuration is the inverse of ParseDuration. It writes whole days, hours and minutes with a single unit.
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

// formatSize is the exact inverse of ParseSize, and never rounds.
func formatSize(n uint64) string {
	for i, suffix := range []string{"TiB", "GiB", "MiB", "KiB"} {
		if unit := uint64(1) << (10 * (4 - i)); n >= unit && n%unit == 0 {
			return strconv.FormatUint(n/unit, 10) + suffix
		}
	}
	return strconv.FormatUint(n, 10)
}

// Unit is the unit of a numeric limit or policy field.
type Unit uint8

const (
	Count Unit = iota
	Bytes
	Millis // a duration, stored in milliseconds
	Switch // On or Off
)

// parseLimit parses a positive value, and stores the value in *to. If allowNone is set, "none" is accepted too, and means
// Unlimited.
func (u Unit) parseLimit(to *uint64, text string, allowNone bool) error {
	if text == "none" && allowNone {
		*to = Unlimited
		return nil
	}
	n, err := u.Parse(text)
	switch {
	case err != nil || n > 0:
	case allowNone:
		err = fmt.Errorf("%q must be greater than zero; use none for no limit", text)
	default:
		err = fmt.Errorf("%q must be greater than zero; omit it to use the default", text)
	}
	if err == nil {
		*to = n
	}
	return err
}

// FormatLimit is like Format, but returns "" for 0 and "none" for Unlimited.
func (u Unit) FormatLimit(n uint64) string {
	switch n {
	case 0:
		return ""
	case Unlimited:
		return "none"
	}
	return u.Format(n)
}

// Parse parses a non-negative value.
func (u Unit) Parse(s string) (uint64, error) {
	switch u {
	case Switch:
		return parseSwitch(s)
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
	return ParseCount(s)
}

// parseSwitch parses on or off. It also accepts true and false, because YAML tools convert on and off to booleans.
func parseSwitch(s string) (uint64, error) {
	switch s {
	case "on", "true":
		return On, nil
	case "off", "false":
		return Off, nil
	}
	return 0, fmt.Errorf("%q must be on or off", s)
}

// Format is the inverse of Parse.
func (u Unit) Format(n uint64) string {
	switch u {
	case Switch:
		if n == On {
			return "on"
		}
		return "off"
	case Bytes:
		return formatSize(n)
	case Millis:
		return FormatDuration(time.Duration(min(n, math.MaxInt64/uint64(time.Millisecond))) * time.Millisecond)
	}
	return strconv.FormatUint(n, 10)
}

// String returns the placeholder for a value of this unit in help texts.
func (u Unit) String() string { return [...]string{"N", "SIZE", "DURATION", "on"}[u] }
