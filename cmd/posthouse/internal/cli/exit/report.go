package exit

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/client"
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
		fmt.Fprintln(stderr, "posthouse:", human.EscapeLines(escapeNodeText(text, err)))
	}
	return code
}

// escapeNodeText escapes the part of err's text that a node has supplied. That part may contain a name with a newline, whereas
// the newlines in the rest are the command's own layout.
func escapeNodeText(text string, err error) string {
	if refusal, ok := errors.AsType[*admin.Error](err); ok {
		text = strings.ReplaceAll(text, refusal.Message, human.Escape(refusal.Message))
	}
	if refusal, ok := errors.AsType[*client.Error](err); ok {
		text = strings.ReplaceAll(text, refusal.Description, human.Escape(refusal.Description))
	}
	return text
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
