package output

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/term"
)

// PromptSecret reads a line without echo from standard input, which must be a terminal.
func PromptSecret(cmd *cobra.Command, prompt string) (string, error) {
	fd := int(Terminal(cmd.InOrStdin()).Fd())
	saved, err := term.GetState(fd)
	if err != nil {
		return "", err
	}
	// Restore the echo here, because after an interrupt ReadPassword is still blocked, and has not restored it.
	defer term.Restore(fd, saved)
	fmt.Fprintf(cmd.ErrOrStderr(), "%s: ", prompt)
	defer fmt.Fprintln(cmd.ErrOrStderr())
	var line []byte
	done := make(chan error, 1)
	go func() {
		var err error
		line, err = term.ReadPassword(fd)
		done <- err
	}()
	select {
	case <-cmd.Context().Done():
		return "", errors.New("interrupted")
	case err := <-done:
		return string(line), err
	}
}

// PromptYesNo prints question and reports whether the reply is "y" or "yes".
func PromptYesNo(in io.Reader, out io.Writer, question string) bool {
	fmt.Fprintf(out, "%s [y/N] ", question)
	line, _ := bufio.NewReader(in).ReadString('\n')
	reply := strings.ToLower(strings.TrimSpace(line))
	return reply == "y" || reply == "yes"
}
