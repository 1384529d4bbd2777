package model

import (
	"regexp"
	"strings"
	"unicode"
	"unicode/utf8"
)

// literalArgument matches the values that both a shell and the CLI take literally.
var literalArgument = regexp.MustCompile(`^\w[\w./:@-]*$`)

// maxQuotedBytes limits a quoted argument, so that it fits on one line of a terminal, and so that an error text that contains it
// stays short enough not to be truncated between the quotes.
const maxQuotedBytes = 40

// HintArgument returns value for use in a suggested command. A value with anything but ASCII letters, digits and harmless
// punctuation is put in single quotes. This prevents shell injection: clients choose subscription names, and operators paste
// suggested commands into a shell, so a name such as "a; reboot" must never appear unquoted in a command. If quoting is not safe,
// the result is a placeholder that says what to put there: REPLACE_WITH_NAME if kind is "NAME". Callers must not split the result,
// or put it in other quotes.
func HintArgument(value, kind string) string {
	placeholder := "REPLACE_WITH_" + kind
	switch {
	case literalArgument.MatchString(value):
		return value
	case value == "" || len(value) > maxQuotedBytes:
		return placeholder
	case value[0] == '-': // The CLI would take the value for a flag, even in quotes.
		return placeholder
	case !utf8.ValidString(value) || strings.ContainsFunc(value, isUnsafeInQuotes):
		return placeholder
	}
	return "'" + value + "'"
}

// isUnsafeInQuotes reports whether r could end the quotes or the backticks around a hint, or would be escaped when printed.
func isUnsafeInQuotes(r rune) bool {
	return !unicode.IsPrint(r) || strings.ContainsRune("'\"\\`", r)
}

// HintCommand returns a suggested command for one subscription or queue, such as "posthouse subscription resume billing --owner
// alice" or "posthouse queue resume jobs". The command names the owner, because several users may have a subscription with the
// same name. Pass an empty owner only if the name is known to be unique.
func HintCommand(verb, name, owner string) string {
	if owner == QueueOwner {
		return "posthouse queue " + verb + " " + HintArgument(name, "ADDRESS")
	}
	command := "posthouse subscription " + verb + " " + HintArgument(name, "NAME")
	if owner != "" {
		command += " --owner " + HintArgument(owner, "OWNER")
	}
	return command
}
