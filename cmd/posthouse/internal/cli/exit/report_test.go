package exit

import (
	"errors"
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"
)

func TestErrorText(t *testing.T) {
	amqpErr := &goamqp.Error{Condition: "amqp:connection:forced", Description: "closed by an operator"}
	for want, err := range map[string]error{
		"receive: amqp:connection:forced: closed by an operator": fmt.Errorf("receive: %w",
			&goamqp.ConnError{RemoteErr: amqpErr}),
		"attach to x: amqp:connection:forced: closed by an operator (why)": fmt.Errorf("attach to x: %w (why)",
			&goamqp.LinkError{RemoteErr: amqpErr}),
		"amqp:not-found": &goamqp.Error{Condition: "amqp:not-found"},
		"rejected":       errors.New("rejected"),
	} {
		if got := Text(err); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}
