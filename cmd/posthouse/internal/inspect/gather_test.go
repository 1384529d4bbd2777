package inspect

import (
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestFrozenNodesDoNotHideTheOthers(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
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
