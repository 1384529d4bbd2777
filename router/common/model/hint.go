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
