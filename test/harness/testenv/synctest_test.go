package testenv

import (
	"sync"
	"testing"
	"time"
)

// With synctest.Test, this crashes under the race detector on a machine with two CPUs.
func TestSynctestSurvivesParallelTimers(t *testing.T) {
	Synctest(t, func(*testing.T) {
		var wg sync.WaitGroup
		for range 4 {
			wg.Go(func() {
				for range 50000 {
					<-time.NewTimer(0).C
				}
			})
		}
		wg.Wait()
	})
}
