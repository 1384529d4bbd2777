// Clihelp prints the help of every command of a posthouse binary as Markdown, with a heading such as
// "## posthouse queue create" for each. The documentation site appends this to its CLI reference, and tests read the
// commands and flags from it.
//
// Usage:
//
//	go run ./test/docs/clihelp BINARY
package main

import (
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
)

var (
	commandList = regexp.MustCompile(`(?m)^(?:Commands|[\w ]+ commands):\n(?:  .*\n)+`)
	subcommand  = regexp.MustCompile(`(?m)^  ([\w-]+) `)
)

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: clihelp BINARY")
		os.Exit(2)
	}
	if err := describe(os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, "clihelp:", err)
		os.Exit(1)
	}
}

// describe prints the section of the command that args name, and then those of its subcommands.
func describe(binary string, args ...string) error {
	help, err := helpOf(binary, args...)
	if err != nil {
		return err
	}
	if len(args) == 0 {
		options, err := helpOf(binary, "options")
		if err != nil {
			return err
		}
		help += "\n" + options
	}
	name := strings.TrimSpace("posthouse " + strings.Join(args, " "))
	fmt.Printf("\n## %s\n\n```\n%s\n```\n", name, strings.TrimSpace(help))

	commands := strings.Join(commandList.FindAllString(help, -1), "")
	for _, m := range subcommand.FindAllStringSubmatch(commands, -1) {
		if m[1] == "completion" {
			continue // Cobra's own command
		}
		if err := describe(binary, append(slices.Clone(args), m[1])...); err != nil {
			return err
		}
	}
	return nil
}

// helpOf returns the help of one command, without the closing hint at further help.
func helpOf(binary string, args ...string) (string, error) {
	cmd := exec.Command(binary, append(slices.Clone(args), "--help")...)
	cmd.Env = []string{} // so that the caller's settings do not show as defaults
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%v: %w", cmd, err)
	}
	help, _, _ := strings.Cut(string(out), "\nUse \"posthouse")
	return help, nil
}
