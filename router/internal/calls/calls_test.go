package calls

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestLostReplyIsForgottenUnderTraffic(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
		var c Counter
		callFor := func(d time.Duration) {
			for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(time.Second) {
				c.Published(Request)
				c.Received(Reply)
			}
		}
		c.Published(Request)
		callFor(callPeriod)
		if !c.AwaitsReplies() {
			t.Error("a request was forgotten within one period")
		}
		callFor(callPeriod)
		if c.AwaitsReplies() {
			t.Error("a request is still counted after two periods")
		}
	})
}

func TestCallsThatAlwaysOverlapAreAwaited(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
		const inProgress, interval = 10, 3 * time.Second
		var c Counter
		for range inProgress {
			c.Published(Request)
		}
		for range 5 * callPeriod / interval {
			time.Sleep(interval)
			c.Received(Reply)
			c.Published(Request)
		}
		for left := inProgress; left > 0; left-- {
			time.Sleep(interval)
			if !c.AwaitsReplies() {
				t.Fatalf("%d calls are in progress, but none is awaited", left)
			}
			c.Received(Reply)
		}
		if c.AwaitsReplies() {
			t.Error("a call is awaited after the last reply")
		}
	})
}

func TestJobWithCorrelationIDIsRefusedUnlessTheClientMakesCalls(t *testing.T) {
	var c Counter
	c.Refuse(true)
	if !c.Refuses(Reply) {
		t.Error("a client that has sent no request gets the message")
	}
	c.Published(Request)
	if c.Refuses(Reply) {
		t.Error("a caller does not get its reply")
	}
}
