package tick

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestEveryIsAligned(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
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
