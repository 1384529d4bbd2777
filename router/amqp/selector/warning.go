package selector

import "fmt"

// Warning describes a likely mistake in a valid selector, or returns "". The only mistake that Warning detects is a string
// literal in double quotes or without quotes. For example, region = "eu" compares two properties, and so matches nothing.
func Warning(text string) string {
	_, text = CutExcluded(text)
	l := lexer{text: text}
	var left, sign token
	for right := l.token(); right.kind != tokenEnd; right = l.token() {
		testsEquality := sign.kind == tokenOperator && (sign.value == "=" || sign.value == "<>")
		if testsEquality && left.kind == tokenName && right.kind == tokenName {
			if isReversed := text[left.offset] == '"' && text[right.offset] != '"'; isReversed {
				left, right = right, left
			}
			return fmt.Sprintf("the selector compares %s with a property named %s; write '%[2]s' in single quotes for a string, "+
				"or put the name in parentheses if you mean the property", abbreviate(left.value), abbreviate(right.value))
		}
		left, sign = sign, right
	}
	return ""
}
