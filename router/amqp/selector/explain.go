package selector

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// maxExplained bounds the names and the suggestions that Explain lists.
const maxExplained = 10

// Explain helps the author of a valid selector that matches nothing. It lists the names that the selector reads, and suggests
// another spelling for each name that was probably meant differently, such as amqp.subject for subject.
func Explain(text string) string {
	_, text = CutExcluded(text)
	var names, advice []string
	addTo := func(list *[]string, item string) {
		if item != "" && len(*list) < maxExplained && !slices.Contains(*list, item) {
			*list = append(*list, item)
		}
	}
	l := lexer{text: text}
	for t := l.token(); t.kind != tokenEnd; t = l.token() {
		if t.kind != tokenName {
			continue
		}
		if _, isField := fieldNames[t.value]; isField {
			addTo(&names, "the message field "+t.value)
			continue
		}
		addTo(&names, "the application property "+abbreviate(t.value))
		addTo(&advice, suggestName(t.value))
		// A name that is preceded by a hyphen is part of a name that the advice already covers.
		if whole := hyphenatedName.FindString(text[t.offset:]); whole != "" && !strings.HasSuffix(text[:t.offset], "-") {
			addTo(&advice, fmt.Sprintf(`%s is a subtraction, so write "%[1]s" in double quotes for a property of that name`, abbreviate(whole)))
		}
	}
	if len(names) == 0 {
		return "it reads nothing from the message"
	}
	addTo(&advice, Warning(text))
	return strings.Join(append([]string{"it reads " + strings.Join(names, ", ")}, advice...), "; ")
}

// hyphenatedName matches an unquoted name with hyphens, such as content-type, at the start of a text.
var hyphenatedName = regexp.MustCompile(`^[\pL\d_$.]+(-\pL[\pL\d_$.]*)+`)

// suggestName returns advice if the name of an application property looks like another broker's spelling of something else. It
// knows the prefixes sys. and user., and the name Label, of Azure Service Bus.
func suggestName(name string) string {
	if property, ok := strings.CutPrefix(name, "user."); ok {
		return fmt.Sprintf("write %s for %s, because no prefix marks an application property", abbreviate(property), abbreviate(name))
	}
	wanted := strings.TrimPrefix(strings.ToLower(separators.Replace(name)), "sys.")
	if wanted == "label" && strings.HasPrefix(name, "sys.") {
		wanted = "subject"
	}
	for field := range fieldNames {
		if separators.Replace(field) == "amqp."+wanted {
			return fmt.Sprintf("for the message field, write %s instead of %s", field, abbreviate(name))
		}
	}
	return ""
}

var separators = strings.NewReplacer("_", "", "-", "")
