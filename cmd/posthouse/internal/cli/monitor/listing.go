package monitor

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// listing holds the flags that "connection ls" and "link ls" share.
type listing struct {
	*command.Env
	user, address, node, connection string
	limit                           int
	rate                            time.Duration
}

func (l *listing) addFlags(f *pflag.FlagSet) {
	f.StringVar(&l.user, "user", "", "filter by user; unlike in other commands, this is not the login ($POSTHOUSE_USER, --context)")
	f.StringVar(&l.address, "address", "", "filter by address")
	f.StringVar(&l.node, "node", "", "filter by node")
	f.IntVar(&l.limit, "limit", 0, "maximum number of rows (default: all)")
	f.DurationVar(&l.rate, "rate", time.Second, "interval over which to measure rates; 0 omits them")
}

// page holds one page of a listing, or all pages joined.
type page[Row any] struct {
	rows    []Row
	next    string              // the token of the next page
	missing []admin.Unreachable // the nodes whose rows are missing
}

// listAll calls getPage for each page, up to --limit rows. It returns the rows, and the nodes whose rows are missing.
func listAll[Row any](l *listing, getPage func(admin.ListConnectionsRequest) (page[Row], error)) (all page[Row], err error) {
	if err := cmp.Or(command.AtLeast("limit", l.limit, 0), command.AtLeast("rate", l.rate, 0)); err != nil {
		return all, err
	}
	all.rows = []Row{}
	request := admin.ListConnectionsRequest{User: l.user, Address: l.address, Node: l.node}
	for {
		if l.limit > 0 {
			request.Limit = min(l.limit-len(all.rows), admin.MaxPageSize)
		}
		p, err := getPage(request)
		all.rows, all.missing = append(all.rows, p.rows...), append(all.missing, p.missing...)
		if err != nil || p.next == "" || (l.limit > 0 && len(all.rows) >= l.limit) {
			return all, err
		}
		request.After = p.next
	}
}

// listWithRates measures rates by listing twice, --rate apart. It returns the rows of the first listing. A row that is in both
// listings has the newer values and the rates. There is no second listing if --rate is 0 or ctx is canceled.
func listWithRates[Row any, Key comparable](ctx context.Context, l *listing, list func(context.Context) (page[Row], error),
	key func(Row) Key, withRates func(now, before Row, seconds float64) Row) (page[Row], error) {
	began := time.Now()
	first, err := list(ctx)
	if err != nil || len(first.rows) == 0 || l.rate == 0 || !tick.Sleep(ctx, l.rate) {
		return first, err
	}
	seconds := time.Since(began).Seconds()
	second, err := list(ctx)
	latest := map[Key]Row{}
	for _, row := range second.rows {
		latest[key(row)] = row
	}
	for i, before := range first.rows {
		if now, ok := latest[key(before)]; ok {
			first.rows[i] = withRates(now, before, seconds)
		}
	}
	return first, err
}

// rate returns a counter's increase per second, or 0 if the counter was reset.
func rate(before, after uint64, seconds float64) float64 {
	if after < before || seconds <= 0 {
		return 0
	}
	return float64(after-before) / seconds
}

// missingNodes returns an error that names the nodes missing from a listing, or nil if there are none.
func missingNodes(missing []admin.Unreachable) error {
	if len(missing) == 0 {
		return nil
	}
	var texts []string
	for _, m := range missing {
		// Most of the API's errors already begin with this prefix, so avoid printing it twice.
		prefix := fmt.Sprintf("node %s is unreachable: ", m.Node)
		texts = append(texts, prefix+strings.TrimPrefix(m.Error, prefix))
	}
	return fmt.Errorf("the list is incomplete: %s", strings.Join(texts, "; "))
}
