package model

import "regexp"

// literalArgument matches the values that both a shell and the CLI take literally.
var literalArgument = regexp.MustCompile(`^\w[\w./:@-]*$`)

// HintArgument returns value for use in a suggested command, or placeholder if value contains anything but ASCII letters, digits
// and harmless punctuation. This prevents shell injection: clients choose subscription names, and operators paste suggested
// commands into a shell, so a name such as "a; reboot" must never appear in a command.
func HintArgument(value, placeholder string) string {
	if literalArgument.MatchString(value) {
		return value
	}
	return placeholder
}
