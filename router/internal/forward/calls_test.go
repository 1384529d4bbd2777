package forward

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/testenv"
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
