package cli

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// listing is which connections or links are listed, and how.
type listing struct {
	*common
	user, address, node, connection string
	limit                           int
	rate                            time.Duration
}

func (l *listing) addFlags(f *pflag.FlagSet) {
	f.StringVar(&l.user, "user", "", "those of this user only")
	f.StringVar(&l.address, "address", "", "those on this address only")
	f.StringVar(&l.node, "node", "", "those at this node only")
	f.IntVar(&l.limit, "limit", 0, "so many at most (0: all)")
	f.DurationVar(&l.rate, "rate", time.Second, "measure rates over this time; 0 does not")
}

// pages gets one page after the other. get adds one, and says how many it had, where the next begins and which nodes could not be asked.
func (l *listing) pages(get func(admin.ListConnectionsRequest) (int, string, []admin.Unreachable, error)) ([]admin.Unreachable, error) {
	if l.limit < 0 {
		return nil, usage("--limit: %d is not 1 or more (0: all)", l.limit)
	}
	if l.rate < 0 {
		return nil, usage("--rate: %v is not above 0 (0: no rates)", l.rate)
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

// pause waits between two looks. False: rates are not wanted, or not waited for.
func (l *listing) pause(ctx context.Context) bool {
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

// rate is how many there were in a second.
func rate(before, after uint64, seconds float64) float64 {
	if after < before || seconds <= 0 {
		return 0
	}
	return float64(after-before) / seconds
}

// missingNodes is the error of a list that is not whole; nil if it is.
func missingNodes(missing []admin.Unreachable) error {
	if len(missing) == 0 {
		return nil
	}
	var texts []string
	for _, m := range missing {
		texts = append(texts, fmt.Sprintf("node %s could not be asked, and what it has is not listed: %s", m.Node, m.Error))
	}
	return fmt.Errorf("%s", strings.Join(texts, "; "))
}
