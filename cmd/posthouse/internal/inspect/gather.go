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
	// slowQuery (500 ms) is how long a query counts against maxNodeQueries. After that, the query continues but the next query
	// may start. Otherwise a few dozen frozen edges would use up the operation's time, and the remaining nodes would be reported
	// as unreachable. A query ends after queryTimeout (4 s), which is 8 times slowQuery, so at most 8 * 16 = 128 slow queries run
	// at once.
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

// queryEach calls query for each node concurrently, within the bounds of maxNodeQueries and slowQuery, and waits for all calls.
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

// readCluster starts to read the cluster's stored state in the background, and returns a function that waits for the result. The
// caller queries the nodes meanwhile, so that the two timeouts do not add up. An error is returned as text for display, because
// the nodes' responses are useful even without a quorum.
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

// maxListBytes bounds one list in a response between nodes, so that a response with three such lists fits the 4 MiB limit on a
// packet between nodes.
const maxListBytes = 1 << 20

// boundedList is a list in a response. Truncated is set if rows were omitted at the end.
type boundedList[Row any] struct {
	Rows      []Row
	Truncated bool
}

// boundList keeps the first rows that fit into maxListBytes. Rows are measured as JSON, because escaping can make a client's text
// six times as long.
func boundList[Row any](rows []Row) boundedList[Row] {
	bytes := 0
	for i := range rows {
		encoded, _ := json.Marshal(&rows[i]) // Ignore an error here, because encoding the whole response would report it.
		bytes += len(encoded)
		if bytes > maxListBytes {
			return boundedList[Row]{Rows: rows[:i], Truncated: true}
		}
	}
	return boundedList[Row]{Rows: rows}
}
