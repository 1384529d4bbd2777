package logrepeat

import (
	"strconv"
	"testing"
	"testing/synctest"
	"time"
)

func TestEachLineIsAllowedOncePerInterval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var l Limiter
		want := func(key string, allowed bool) {
			t.Helper()
			if got := l.Allow(key, time.Minute); got != allowed {
				t.Errorf("Allow(%q) = %v, want %v", key, got, allowed)
			}
		}
		want("refused", true)
		time.Sleep(59 * time.Second)
		want("refused", false)
		want("unreachable", true)
		time.Sleep(time.Second)
		want("refused", true)
		for i := range 3 * maxKeys {
			want(strconv.Itoa(i), true)
		}
		if len(l.last) > maxKeys {
			t.Errorf("the limiter remembers %d keys, want at most %d", len(l.last), maxKeys)
		}
	})
}
