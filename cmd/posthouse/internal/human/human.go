// Package human formats values for people. The command line and the web console share it.
package human

import (
	"fmt"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router/common/model"
)

// Count formats a non-negative number with separators, as in 50,000.
func Count[T int | int64 | uint64](n T) string {
	s := fmt.Sprint(n)
	for i := len(s) - 3; i > 0; i -= 3 {
		s = s[:i] + "," + s[i:]
	}
	return s
}

// Plural formats a number with a regular noun, as in "1 message" and "50,000 messages".
func Plural[T int | int64 | uint32 | uint64](n T, noun string) string {
	if n != 1 {
		noun += "s"
	}
	return Count(int64(n)) + " " + noun
}

// Rate formats a rate with at least three significant digits.
func Rate(v float64) string {
	if v >= 100 {
		return Count(uint64(v + .5))
	}
	return strconv.FormatFloat(v, 'g', 3, 64)
}

// Age formats a duration. The longer the duration, the lower the precision.
func Age(d time.Duration) string {
	switch {
	case d < time.Second:
		return d.Round(time.Millisecond).String()
	case d < time.Hour:
		return d.Round(time.Second).String()
	case d < 48*time.Hour:
		return d.Round(time.Minute).String()
	}
	return fmt.Sprintf("%dd", int(d.Hours()/24))
}

// Duration formats a duration with the two largest units, as in "3h 20m".
func Duration(d time.Duration) string {
	s := int64(max(d, 0).Round(time.Second).Seconds())
	units := []struct {
		name    string
		seconds int64
	}{{"d", 86400}, {"h", 3600}, {"m", 60}, {"s", 1}}
	for i, u := range units[:len(units)-1] {
		if next := units[i+1]; s >= u.seconds {
			text := fmt.Sprintf("%d%s %d%s", s/u.seconds, u.name, s%u.seconds/next.seconds, next.name)
			return strings.TrimSuffix(text, " 0"+next.name)
		}
	}
	return fmt.Sprintf("%ds", s)
}

// Limit formats the value of a limit.
func Limit(unit model.Unit, n uint64) string {
	switch {
	case model.Bound(n) == 0:
		return "none"
	case unit == model.Count:
		return Count(n)
	case unit == model.Bytes:
		return config.FormatSize(int64(n))
	}
	return unit.Format(n)
}

// LimitOf is like Limit, but shows "off" for a limit that can be model.Off and is off or unset.
func LimitOf(f model.LimitField, n uint64) string {
	if f.HasOff && model.Bound(n) <= model.Off {
		return f.Keyword()
	}
	return Limit(f.Unit, n)
}

// Escape escapes control and formatting characters, so that text from a client cannot corrupt a terminal or reorder the
// surrounding text.
func Escape(s string) string {
	if utf8.ValidString(s) && strings.IndexFunc(s, func(r rune) bool { return !unicode.IsPrint(r) }) < 0 {
		return s
	}
	quoted := strconv.Quote(s)
	return quoted[1 : len(quoted)-1]
}

// Name is like Escape, but quotes a name that begins or ends with a space. Without quotes, such a name would look like a
// different name.
func Name(s string) string {
	if strings.TrimSpace(s) != s {
		return strconv.Quote(s)
	}
	return Escape(s)
}

// EscapeLines is like Escape for text that is already laid out. It keeps newlines, tabs, quotes and backslashes, and
// replaces invalid UTF-8.
func EscapeLines(s string) string {
	var b strings.Builder
	for _, r := range s {
		if ControlsTerminal(r) {
			b.WriteString(Escape(string(r)))
		} else {
			b.WriteRune(r)
		}
	}
	return b.String()
}

// ControlsTerminal reports whether r is an invisible character other than a space, newline or tab.
func ControlsTerminal(r rune) bool { return !unicode.IsGraphic(r) && r != '\n' && r != '\t' }

// Namespace is like Escape for a namespace, but shows the empty namespace as "(root)". With the setting namespace-depth: 0, all
// addresses are in the empty namespace.
func Namespace(namespace string) string {
	if namespace == "" {
		return "(root)"
	}
	return Escape(namespace)
}
