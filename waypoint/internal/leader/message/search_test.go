package message

import (
	"testing"
	"time"
)

func TestG07SlowSearchEndsItsPageAfterSomeProgress(t *testing.T) {
	s := &Search{began: time.Now().Add(-maxSearchTime)}
	if s.Exhausted() {
		t.Error("the page has ended before its first record")
	}
	s.Skip()
	if !s.Exhausted() {
		t.Error("the page goes on")
	}
}
