package inspect

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestFrozenNodesDoNotHideTheOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rounds = 4
		nodes := append(slices.Repeat([]string{"frozen"}, rounds*maxNodeQueries), "healthy")
		start := time.Now()
		var waited time.Duration
		queryEach(nodes, func(node string) {
			if node == "frozen" {
				<-time.After(queryTimeout)
			} else {
				waited = time.Since(start)
			}
		})
		if waited != rounds*slowQuery {
			t.Errorf("the healthy node was queried after %v, want %v", waited, rounds*slowQuery)
		}
	})
}
