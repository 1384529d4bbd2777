package tick

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestEveryIsAligned(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now() // midnight
		time.Sleep(130 * time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), 950*time.Millisecond)
		defer cancel()
		var got []int64
		Every(ctx, 200*time.Millisecond, func() {
			if got = append(got, time.Since(start).Milliseconds()); len(got) == 2 {
				time.Sleep(250 * time.Millisecond)
			}
		})
		if want := []int64{200, 400, 800, 1000}; !slices.Equal(got, want) {
			t.Errorf("called at %v ms, want %v", got, want)
		}
	})
}

func TestPollSlowsDownOnlyWhileIdle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now() // midnight
		ctx, cancel := context.WithTimeout(t.Context(), 1250*time.Millisecond)
		defer cancel()
		var got []int64
		Poll(ctx, 100*time.Millisecond, 400*time.Millisecond, func() (idle bool) {
			now := time.Since(start).Milliseconds()
			got = append(got, now)
			return now < 250 || now > 550
		})
		if want := []int64{100, 400, 500, 600, 800, 1200}; !slices.Equal(got, want) {
			t.Errorf("called at %v ms, want %v", got, want)
		}
	})
}
