package exit

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	goamqp "github.com/Azure/go-amqp"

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
	if text := Text(err); text != "" {
		fmt.Fprintln(stderr, "posthouse:", human.EscapeLines(text))
	}
	return code
}

// isUsage recognizes cobra's command-line errors by their text, because they have no type.
func isUsage(err error) bool {
	for _, prefix := range []string{"unknown command", "accepts ", "requires ", "required flag", "invalid argument"} {
		if strings.HasPrefix(err.Error(), prefix) {
			return true
		}
	}
	return false
}

// Text returns err's text, with any AMQP error in it as "condition: description" instead of go-amqp's struct dump.
func Text(err error) string {
	text := err.Error()
	amqpErr, _ := errors.AsType[*goamqp.Error](err)
	if amqpErr == nil {
		return text
	}
	plain := string(amqpErr.Condition)
	if amqpErr.Description != "" {
		plain += ": " + amqpErr.Description
	}
	return strings.ReplaceAll(text, amqpErr.Error(), plain)
}
