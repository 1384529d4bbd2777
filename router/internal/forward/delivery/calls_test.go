package delivery

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestLostReplyIsForgottenUnderTraffic(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c CallCounter
		callFor := func(d time.Duration) {
			for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(time.Second) {
				c.Published(CallRequest)
				c.Received(CallReply)
			}
		}
		c.Published(CallRequest)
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
	synctest.Test(t, func(t *testing.T) {
		const inProgress, interval = 10, 3 * time.Second
		var c CallCounter
		for range inProgress {
			c.Published(CallRequest)
		}
		for range 5 * callPeriod / interval {
			time.Sleep(interval)
			c.Received(CallReply)
			c.Published(CallRequest)
		}
		for left := inProgress; left > 0; left-- {
			time.Sleep(interval)
			if !c.AwaitsReplies() {
				t.Fatalf("%d calls are in progress, but none is awaited", left)
			}
			c.Received(CallReply)
		}
		if c.AwaitsReplies() {
			t.Error("a call is awaited after the last reply")
		}
	})
}

func TestJobWithCorrelationIDIsRefusedUnlessTheClientMakesCalls(t *testing.T) {
	var c CallCounter
	c.SetRefusesJobs(true)
	if !c.Refuses(CallReply) {
		t.Error("a client that has sent no request gets the message")
	}
	c.Published(CallRequest)
	if c.Refuses(CallReply) {
		t.Error("a caller does not get its reply")
	}
}
