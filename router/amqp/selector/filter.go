package selector

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// FromFilters returns the unparsed selector in a source's filter set (3.5.8), trimmed of white space. found reports
// whether there is a selector filter; an empty text matches every message. err is set if the filter's value is not a
// string.
func FromFilters(filters amqp.FilterSet) (text string, found bool, err *amqp.Error) {
	f, found := filters.Find(amqp.FilterSelectorCode, amqp.FilterSelectorName)
	if !found {
		return "", false, nil
	}
	text, ok := f.Value.(string)
	if !ok {
		return "", true, amqp.Errorf(amqp.ErrCondInvalidField, "selector filter %q must have a string value", f.Name)
	}
	return strings.TrimSpace(text), true, nil
}

// ResponseFilters returns the filter set for an attach response that applies only the selector text, or nil if text is
// empty. If requested has a selector filter, that filter is echoed under the client's name for it.
func ResponseFilters(requested amqp.FilterSet, text string) amqp.FilterSet {
	if text == "" {
		return nil
	}
	if f, ok := requested.Find(amqp.FilterSelectorCode, amqp.FilterSelectorName); ok {
		return amqp.FilterSet{f}
	}
	return amqp.FilterSet{{Name: "jms-selector", Described: amqp.Described{Descriptor: amqp.FilterSelectorCode, Value: text}}}
}
