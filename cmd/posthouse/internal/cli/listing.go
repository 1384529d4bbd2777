package cli

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// listing holds the flags that "connection ls" and "link ls" share.
type listing struct {
	*common
	user, address, node, connection string
	limit                           int
	rate                            time.Duration
}

func (l *listing) addFlags(f *pflag.FlagSet) {
	f.StringVar(&l.user, "user", "", "filter by user")
	f.StringVar(&l.address, "address", "", "filter by address")
	f.StringVar(&l.node, "node", "", "filter by node")
	f.IntVar(&l.limit, "limit", 0, "maximum number of rows (default: all)")
	f.DurationVar(&l.rate, "rate", time.Second, "interval over which to measure rates; 0 omits them")
}

// pages calls get for each page, up to --limit rows, and returns the unreachable nodes. get returns the number of rows,
// the token of the next page and the nodes that the page lacks.
func (l *listing) pages(get func(admin.ListConnectionsRequest) (int, string, []admin.Unreachable, error)) ([]admin.Unreachable, error) {
	if l.limit < 0 {
		return nil, usage("--limit: must not be negative, got %d", l.limit)
	}
	if l.rate < 0 {
		return nil, usage("--rate: must not be negative, got %v", l.rate)
	}
	request := admin.ListConnectionsRequest{User: l.user, Address: l.address, Node: l.node}
	var missing []admin.Unreachable
	for got := 0; ; {
		if l.limit > 0 {
			request.Limit = min(l.limit-got, admin.MaxPageSize)
		}
		n, next, unreachable, err := get(request)
		if err != nil {
			return nil, err
		}
		missing = append(missing, unreachable...)
		if got += n; next == "" || l.limit > 0 && got >= l.limit {
			return missing, nil
		}
		request.After = next
	}
}

// waitInterval waits for --rate between two samples. It returns false if rates are off or ctx is canceled.
func (l *listing) waitInterval(ctx context.Context) bool {
	if l.rate == 0 {
		return false
	}
	select {
	case <-time.After(l.rate):
		return true
	case <-ctx.Done():
		return false
	}
}

// rate returns a counter's increase per second, or 0 if the counter was reset.
func rate(before, after uint64, seconds float64) float64 {
	if after < before || seconds <= 0 {
		return 0
	}
	return float64(after-before) / seconds
}

// missingNodes returns an error that names the nodes that a listing lacks, or nil.
func missingNodes(missing []admin.Unreachable) error {
	if len(missing) == 0 {
		return nil
	}
	var texts []string
	for _, m := range missing {
		texts = append(texts, fmt.Sprintf("the list is incomplete: node %s is unreachable: %s", m.Node, m.Error))
	}
	return fmt.Errorf("%s", strings.Join(texts, "; "))
}
