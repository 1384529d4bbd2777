package selector

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// FromFilters returns the unparsed selector in a source's filter set (AMQP 3.5.8), trimmed of white space. The result found is
// true if there is a selector filter, even with an empty text, which matches every message. err is set if the filter's value is
// not a string, or begins with the NO-LOCAL prefix that only the server may write (see CheckNoExclusion).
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

// ResponseFilters returns the filter set for the attach response of a link whose selector is text, or nil if text is empty. A
// NO-LOCAL prefix in text, which excludes one client's messages (see Exclude), is reported as a separate no-local filter. If the
// client's own filter set, requested, has a filter of the same type, that filter is echoed under the client's name for it.
func ResponseFilters(requested amqp.FilterSet, text string) (set amqp.FilterSet) {
	add := func(code uint64, symbol, name amqp.Symbol, value any) {
		f, ok := requested.Find(code, symbol)
		if !ok {
			f = amqp.Filter{Name: name, Described: amqp.Described{Descriptor: code, Value: value}}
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
