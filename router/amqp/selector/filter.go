package selector

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// FromFilters looks for a selector filter in a source's filter set (AMQP 3.5.8), and returns the unparsed, trimmed text. An empty
// text counts as found, and matches every message.
//
// It is an error if the filter's value is not a string, or begins with the NO-LOCAL prefix. The server adds that prefix to a
// selector to exclude a client's own messages, and clients may not write it (see CheckNoExclusion).
func FromFilters(filters amqp.FilterSet) (text string, found bool, err *amqp.Error) {
	f, found := filters.Find(amqp.FilterSelectorCode, amqp.FilterSelectorName)
	if !found {
		return "", false, nil
	}
	text, ok := f.Value.(string)
	if !ok {
		return "", true, amqp.Errorf(amqp.ErrCondInvalidField, "selector filter %q must have a string value", f.Name)
	}
	text = strings.TrimSpace(text)
	return text, true, CheckNoExclusion(text)
}

// ResponseFilters returns the filters that an attach response reports for a link's selector, or nil if text is empty. A NO-LOCAL
// prefix (see Exclude) becomes a separate no-local filter. If the client has requested a filter of the same type, the response
// echoes the client's filter unchanged.
func ResponseFilters(requested amqp.FilterSet, text string) (set amqp.FilterSet) {
	add := func(code uint64, symbol, name amqp.Symbol, value any) {
		f, ok := requested.Find(code, symbol)
		if !ok {
			f = amqp.Filter{Name: name, Descriptor: code, Value: value}
		}
		set = append(set, f)
	}
	excluded, text := CutExcluded(text)
	if text != "" {
		add(amqp.FilterSelectorCode, amqp.FilterSelectorName, "jms-selector", text)
	}
	if excluded != 0 {
		add(amqp.FilterNoLocalCode, amqp.FilterNoLocalName, "no-local", []any{})
	}
	return set
}
