package console

import (
	"fmt"
	"html/template"
	"math"
	"reflect"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

var templateFuncs = template.FuncMap{
	"url":      pageURL,
	"text":     human.Escape,
	"name":     human.Name,
	"sentence": sentence,
	"spans":    spans,
	"elements": model.Elements,
	"join":     strings.Join,
	"list":     func(items ...any) []any { return items },
	"count":    func(n any) string { return human.Count(int64(number(n))) },
	"plural":   func(n any, noun string) string { return human.Plural(int64(number(n)), noun) },
	"size":     func(n any) string { return size(number(n)) },
	"rate":     func(n any) string { return rate(number(n)) },
	"seconds":  func(n any) string { return human.Duration(time.Duration(number(n) * float64(time.Second))) },
	"since":    func(t time.Time) string { return human.Duration(time.Since(t)) },
	"duration": func(text string) string { return human.Duration(parseDuration(text)) },
	"meter": func(used, total any) meter {
		return meter(number(used) / max(number(total), math.SmallestNonzeroFloat64))
	},
	"minus":   func(a, b any) float64 { return number(a) - number(b) },
	"plus":    func(a, b any) float64 { return number(a) + number(b) },
	"stalled": func(l admin.Link) bool { return l.Stalled != nil && time.Since(l.Stalled.Since) >= admin.MinStall },
	"status":  statusOfSubscription,

	"subjectLink":     subjectLink,
	"limitState":      human.LimitState,
	"selectorWarning": selector.Warning,
}

func number(n any) float64 { return reflect.ValueOf(n).Convert(reflect.TypeFor[float64]()).Float() }

// size formats bytes, as in "1.5 KiB".
func size(bytes float64) string {
	text := config.FormatSize(int64(bytes))
	unit := strings.IndexFunc(text, unicode.IsLetter)
	return text[:unit] + " " + text[unit:]
}

func rate(perSecond float64) string { return human.Rate(math.Round(perSecond*10) / 10) }

// parseDuration parses a duration in an API response. An absent duration yields 0.
func parseDuration(text string) time.Duration {
	d, _ := time.ParseDuration(text)
	return d
}

// sentence turns an error or a description from the API into a sentence. A leading field name or identifier, such as "max-age:",
// stays in lower case.
func sentence(v any) string {
	return strings.TrimSuffix(capitalize(human.Escape(fmt.Sprint(v))), ".") + "."
}

// span is a part of a sentence.
type span struct {
	Text string
	Code bool
}

// spans splits text at pairs of backticks, which the API puts around commands and settings.
func spans(text string) (all []span) {
	parts := strings.Split(text, "`")
	if unpaired := len(parts)%2 == 0; unpaired {
		return []span{{Text: text}}
	}
	for i, part := range parts {
		all = append(all, span{Text: part, Code: i%2 == 1})
	}
	return all
}

// capitalize capitalizes the first word of text. A word with any character other than a to z may be a name, and is left
// unchanged.
func capitalize(text string) string {
	first, _, _ := strings.Cut(text, " ")
	if text != "" && strings.Trim(first, "abcdefghijklmnopqrstuvwxyz") == "" {
		return strings.ToUpper(text[:1]) + text[1:]
	}
	return text
}

// meter is the used fraction of a resource.
type meter float64

// Percent returns the fraction in percent, from 0 to 100. It rounds down, so that 100 means full.
func (m meter) Percent() int { return int(min(max(m, 0), 1) * 100) }

// Level returns the CSS class of the meter's color.
func (m meter) Level() string {
	switch {
	case m >= .95:
		return "bad"
	case m >= .8:
		return "warn"
	}
	return "good"
}

// badge is a short status text, with the CSS class that sets the color.
type badge struct{ Text, Level string }

// statusOfSubscription returns the badge for s.Blocked, which is the most important reason why a subscription's messages do not
// flow.
func statusOfSubscription(s admin.SubscriptionSummary) badge {
	switch {
	case s.Error != "":
		return badge{"unavailable", "bad"}
	case s.Blocked == "", s.Consumers > 0 && s.Out > 0 && slices.Contains([]string{"empty", "unacknowledged", "consumer-busy"}, s.Blocked):
		// A consumer that makes progress is constantly blocked for a moment for these reasons, so they are not a problem.
		if s.Limit != "" && s.Out < s.In {
			return badge{"slow", "warn"}
		}
		return badge{"flowing", "good"}
	case s.Blocked == "empty", s.Blocked == "no-messages-yet", s.Blocked == "delayed":
		return badge{s.Blocked, "quiet"}
	case s.Blocked == "suspended", s.Blocked == "rejecting", s.Blocked == "dropping", s.Blocked == "poison",
		s.Blocked == "not-a-queue", s.Blocked == admin.ReasonBroker:
		return badge{s.Blocked, "bad"}
	}
	return badge{s.Blocked, "warn"}
}
