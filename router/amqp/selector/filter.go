package selector

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// FromFilters is the selector among a source's filters (3.5.8); false if there is none. An empty one selects all. It is not parsed.
func FromFilters(filters amqp.FilterSet) (text string, said bool, err *amqp.Error) {
	f, is := filters.Find(amqp.FilterSelectorCode, amqp.FilterSelectorName)
	if !is {
		return "", false, nil
	}
	text, ok := f.Value.(string)
	if !ok {
		return "", true, amqp.Errorf(amqp.ErrCondInvalidField, "the filter %q is a selector, and its value is no string", f.Name)
	}
	return strings.TrimSpace(text), true, nil
}

// ResponseFilters are those in force where a selector is all that there is, for the answer to an attach: under the name that it was asked for by, if it was.
func ResponseFilters(asked amqp.FilterSet, text string) amqp.FilterSet {
	if text == "" {
		return nil
	}
	if f, is := asked.Find(amqp.FilterSelectorCode, amqp.FilterSelectorName); is {
		return amqp.FilterSet{f}
	}
	return amqp.FilterSet{{Name: "jms-selector", Described: amqp.Described{Descriptor: amqp.FilterSelectorCode, Value: text}}}
}
