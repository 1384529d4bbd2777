package inspect

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	// maxNodeQueries bounds the nodes that one operation queries at once. A network can have thousands of edges.
	maxNodeQueries = 16
	// slowQuery is how long a query counts against maxNodeQueries. Otherwise a few dozen frozen edges would use up the
	// operation's time, and the nodes after them would be reported as unreachable. queryTimeout limits the slow ones to 128.
	slowQuery = queryTimeout / 8
)

// callAll sends a query to all nodes, including edges. It passes the responses to merge, one at a time and in any order.
func callAll[Response any](ctx context.Context, s *Service, op string, req any, merge func(Response)) (unreachable []admin.Unreachable) {
	var mu sync.Mutex
	queryEach(s.allNodes(), func(node string) {
		response, err := call[Response](ctx, s, node, op, req)
		mu.Lock()
		defer mu.Unlock()
		if err != nil {
			unreachable = append(unreachable, admin.Unreachable{Node: node, Error: err.Error()})
		} else {
			merge(response)
		}
	})
	slices.SortFunc(unreachable, func(a, b admin.Unreachable) int { return cmp.Compare(a.Node, b.Node) })
	return unreachable
}

// queryEach calls query for each node concurrently, and returns when all calls have.
func queryEach(nodes []string, query func(node string)) {
	slots := make(chan struct{}, maxNodeQueries)
	var queries sync.WaitGroup
	for _, node := range nodes {
		slots <- struct{}{}
		queries.Go(func() {
			release := sync.OnceFunc(func() { <-slots })
			slow := time.AfterFunc(slowQuery, release)
			query(node)
			slow.Stop()
			release()
		})
	}
	queries.Wait()
}

// readCluster starts to read stored state, so that a node that hangs delays an operation only once. wait returns the rows, or
// the text of the error: what the nodes know is useful without a quorum too.
func readCluster[Row any](ctx context.Context, read func(context.Context) ([]Row, error)) (wait func() ([]Row, string)) {
	wait = sync.OnceValues(func() ([]Row, string) {
		ctx, cancel := context.WithTimeout(ctx, queryTimeout)
		defer cancel()
		rows, err := read(ctx)
		if err != nil {
			return nil, err.Error()
		}
		return rows, ""
	})
	go wait()
	return wait
}

// maxListBytes bounds one list in a response between nodes. Three of them fit into a packet.
const maxListBytes = 1 << 20

// boundedList is a response that may lack its last rows.
type boundedList[Row any] struct {
	Rows      []Row
	Truncated bool
}

// boundList keeps the first rows that fit into maxListBytes. It measures their JSON, in which a client's text can grow sixfold.
func boundList[Row any](rows []Row) boundedList[Row] {
	bytes := 0
	for i := range rows {
		encoded, _ := json.Marshal(&rows[i]) // an error recurs when the response is encoded
		bytes += len(encoded)
		if bytes > maxListBytes {
			return boundedList[Row]{Rows: rows[:i], Truncated: true}
		}
	}
	return boundedList[Row]{Rows: rows}
}
