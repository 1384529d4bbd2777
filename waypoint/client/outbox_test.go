package client

import (
	"errors"
	"testing"
	"time"
)

// A message can get its result while go-amqp is still encoding it. Later messages must not reuse its body then.
func TestMessageKeepsItsBodyWhileItIsBeingSent(t *testing.T) {
	o := newOutbox("orders", 0, time.Hour, func() error { return nil })
	add := func(body string) {
		m, err := (&Message{ID: body, Body: []byte(body)}).toAMQP(nil)
		if err == nil {
			_, err = o.add(t.Context(), m, true)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	add("first")
	receipt, sending := o.take(nil)
	o.finish(receipt, errors.New("timed out"))
	add("later")
	if got := string(sending.GetData()); got != "first" {
		t.Errorf("the message that is being sent has the body %q, want %q", got, "first")
	}
}
