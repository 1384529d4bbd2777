package exit

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

// Report prints the error with which a command has ended, if any, and returns the exit code.
func Report(stderr io.Writer, err error) int {
	if err == nil {
		return 0
	}
	code := Failed
	if coded, ok := errors.AsType[*codedError](err); ok {
		code = coded.code
	} else if !errors.Is(err, context.Canceled) && isUsage(err) {
		code = Usage
	}
	if text := err.Error(); text != "" {
		fmt.Fprintln(stderr, "posthouse:", human.EscapeLines(text))
	}
	return code
}

// isUsage recognizes cobra's command-line errors by their text, because cobra has no error type for them.
func isUsage(err error) bool {
	for _, prefix := range []string{"unknown command", "accepts ", "requires ", "required flag", "invalid argument"} {
		if strings.HasPrefix(err.Error(), prefix) {
			return true
		}
	}
	return false
}
