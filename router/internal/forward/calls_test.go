package forward

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestLostReplyIsForgottenUnderTraffic(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
		var calls Calls
		callFor := func(d time.Duration) {
			for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(time.Second) {
				calls.published(callRequest)
				calls.Received(callReply)
			}
		}
		calls.published(callRequest)
		callFor(callPeriod)
		if !calls.AwaitsReplies() {
			t.Error("a request was forgotten within one period")
		}
		callFor(callPeriod)
		if calls.AwaitsReplies() {
			t.Error("a request is still counted after two periods")
		}
	})
}

func TestCallsThatAlwaysOverlapAreAwaited(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
		const inProgress, interval = 10, 3 * time.Second
		var calls Calls
		for range inProgress {
			calls.published(callRequest)
		}
		for range 5 * callPeriod / interval {
			time.Sleep(interval)
			calls.Received(callReply)
			calls.published(callRequest)
		}
		for left := inProgress; left > 0; left-- {
			time.Sleep(interval)
			if !calls.AwaitsReplies() {
				t.Fatalf("%d calls are in progress, but none is awaited", left)
			}
			calls.Received(callReply)
		}
		if calls.AwaitsReplies() {
			t.Error("a call is awaited after the last reply")
		}
	})
}

func TestJobWithCorrelationIDIsRefusedUnlessTheClientMakesCalls(t *testing.T) {
	var calls Calls
	calls.Refuse(true)
	if !calls.refuses(callReply) {
		t.Error("a client that has sent no request gets the message")
	}
	calls.published(callRequest)
	if calls.refuses(callReply) {
		t.Error("a caller does not get its reply")
	}
}
