package client

import (
	"errors"
	"io"
	"reflect"
	"testing"
	"time"
)

func TestRunHandlerReportsWhatTheHandlerDid(t *testing.T) {
	later := RetryAfter(time.Minute, io.EOF)
	reply := Message{Body: []byte("pong")}
	d := &Delivery{ReplyTo: "caller"}
	for name, c := range map[string]struct {
		handler func(*Delivery) error
		want    HandlerResult
	}{
		"extends":       {(*Delivery).Extend, HandlerResult{Outcome: Acked}},
		"releases":      {(*Delivery).Release, HandlerResult{Outcome: Released}},
		"fails":         {func(*Delivery) error { return io.EOF }, HandlerResult{Outcome: Retried, Err: io.EOF}},
		"asks for time": {func(*Delivery) error { return later }, HandlerResult{Outcome: Retried, Err: later, Delay: time.Minute}},
		"replies":       {func(d *Delivery) error { return d.Reply(t.Context(), reply) }, HandlerResult{Outcome: Acked, Replies: []Message{reply}}},
		"settles twice": {
			func(d *Delivery) error { return errors.Join(d.Reject("bad"), d.Ack()) },
			HandlerResult{Outcome: Rejected, Reason: "bad", Err: errors.Join(ErrSettled)},
		},
	} {
		if got := RunHandler(c.handler, d); !reflect.DeepEqual(got, c.want) {
			t.Errorf("a handler that %s: got %+v, want %+v", name, got, c.want)
		}
	}
}
