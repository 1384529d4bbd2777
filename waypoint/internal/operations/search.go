package operations

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

type summary = admin.SubscriptionSummary

// maxSearchWords bounds the work of a search, which any user may start. Each word is compared with each subscription.
const maxSearchWords = 16

// Search returns a page of the subscriptions that match. Total and Backlog cover all subscriptions, matching or not.
func (a *Admin) Search(ctx context.Context, req admin.SearchRequest) (admin.SearchResult, error) {
	return a.search(ctx, req, func(_, _ string) bool { return true })
}

// search is like Search, but ignores the subscriptions for which visible returns false, even in the totals.
func (a *Admin) search(ctx context.Context, req admin.SearchRequest,
	visible func(owner, address string) bool) (result admin.SearchResult, err error) {
	defer a.translate(ctx, &err)
	compare := searchOrders[cmp.Or(req.Sort, "risk")]
	if compare == nil {
		return result, invalidf("sort: unknown order %q", req.Sort)
	}
	words := strings.Fields(strings.ToLower(req.Text))
	if len(words) > maxSearchWords {
		return result, invalidf("q: the search has %d words; use at most %d", len(words), maxSearchWords)
	}
	snapshot, err := a.index.get(ctx, a.scanSummaries)
	if err != nil {
		return result, err
	}
	result = admin.SearchResult{Time: snapshot.began.UTC(), Rows: []summary{}}
	var matches []*summary
	for i := range snapshot.rows {
		s := &snapshot.rows[i]
		if !visible(s.Owner, s.Address) {
			continue
		}
		result.Total++
		result.Backlog.Messages += s.Messages
		result.Backlog.Bytes += s.Bytes
		// A queue that is bound to exchanges (Bound) is stored as a shared subscription. Count it as a queue, as `posthouse queue
		// ls` does.
		isQueue := s.Queue || s.Bound
		hasType := req.Type == "" || isQueue == (req.Type == "queue")
		if hasType && containsAll(s, words) {
			matches = append(matches, s)
		}
	}
	slices.SortFunc(matches, func(x, y *summary) int { return cmp.Or(compare(x, y), cmp.Compare(x.ID, y.ID)) })
	if req.Reverse {
		slices.Reverse(matches)
	}
	result.Matches = len(matches)
	matches = matches[min(req.Offset, uint64(len(matches))):]
	for _, s := range matches[:min(cmp.Or(req.Limit, 50), uint64(len(matches)))] {
		result.Rows = append(result.Rows, *s)
	}
	return result, nil
}

// Summaries returns all subscriptions and queues, from the snapshot that Search uses. The caller must not modify the result.
func (a *Admin) Summaries(ctx context.Context) (_ []admin.SubscriptionSummary, err error) {
	defer a.translate(ctx, &err)
	snapshot, err := a.index.get(ctx, a.scanSummaries)
	if err != nil {
		return nil, err
	}
	return snapshot.rows, nil
}

func (a *Admin) scanSummaries(ctx context.Context) (rows []summary, err error) {
	ctx, cancel := a.readContext(ctx)
	defer cancel()
	problems := a.brokerProblems(ctx, usesBacklog)
	err = a.listEach(ctx, &pb.ListSubscriptionsRequest{Stats: true, AnyOwner: true}, func(i *pb.SubscriptionInfo) {
		s := subscriptionView(i)
		problems.explain(&s)
		rows = append(rows, s.Summary())
	})
	return rows, err
}

// containsAll reports whether each word occurs in the name, address or owner of s, or in the reasons why s is blocked. The words
// must be in lower case.
func containsAll(s *summary, words []string) bool {
	for _, word := range words {
		contains := func(text string) bool { return strings.Contains(strings.ToLower(text), word) }
		if !contains(s.Name) && !contains(s.Address) && !contains(s.Owner) && !contains(s.AllBlocked) {
			return false
		}
	}
	return true
}

var searchOrders = map[string]func(x, y *summary) int{
	"risk": func(x, y *summary) int {
		return cmp.Or(cmp.Compare(secondsLeft(x), secondsLeft(y)), cmp.Compare(y.Used, x.Used))
	},
	"name":      func(x, y *summary) int { return cmp.Compare(x.Name, y.Name) },
	"address":   func(x, y *summary) int { return cmp.Compare(x.Address, y.Address) },
	"messages":  func(x, y *summary) int { return cmp.Compare(y.Messages, x.Messages) },
	"bytes":     func(x, y *summary) int { return cmp.Compare(y.Bytes, x.Bytes) },
	"used":      func(x, y *summary) int { return cmp.Compare(y.Used, x.Used) },
	"age":       func(x, y *summary) int { return cmp.Compare(y.OldestAgeSeconds, x.OldestAgeSeconds) },
	"in":        func(x, y *summary) int { return cmp.Compare(y.In, x.In) },
	"out":       func(x, y *summary) int { return cmp.Compare(y.Out, x.Out) },
	"dropped":   func(x, y *summary) int { return cmp.Compare(y.Dropped, x.Dropped) },
	"consumers": func(x, y *summary) int { return cmp.Compare(y.Consumers, x.Consumers) },
}

// secondsLeft returns the forecast time until a backlog reaches a limit, which is infinite if there is no forecast.
func secondsLeft(s *summary) float64 {
	if s.Limit == "" {
		return math.Inf(1)
	}
	return s.TimeToLimitSeconds
}

const (
	// largeIndex is the number of subscriptions above which a search uses the last snapshot instead of waiting for a new scan.
	largeIndex = 2000
	// scanPause is the pause between two scans of a large index, as a multiple of a scan's duration. With 9, scanning takes at
	// most a tenth of the time.
	scanPause   = 9
	scanTimeout = time.Minute
	// indexLifetime is how long a snapshot is kept after the scan.
	indexLifetime = 2 * time.Minute
)

// subscriptionIndex holds a snapshot of all subscriptions, so that the cost of searching does not grow with the number of
// operators. It is safe for concurrent use.
//
// With up to largeIndex subscriptions, every search waits for a scan, which concurrent searches share. With more, a search
// returns the latest snapshot immediately, and starts a background scan if the pause since the last scan has passed. For example,
// a scan of 2 s is followed by a pause of at least 18 s. Without searches, nothing is scanned.
type subscriptionIndex struct {
	mu      sync.Mutex
	latest  *indexSnapshot // the last finished scan; nil if it failed, had at most largeIndex rows, or has expired
	running *indexSnapshot
	release *time.Timer // discards the snapshot after indexLifetime
}

// indexSnapshot is the result of one scan. It is immutable once done is closed.
type indexSnapshot struct {
	done         chan struct{}
	began, ended time.Time
	rows         []summary
	err          error
}

// get returns a recent snapshot, and calls scan on another goroutine if a refresh is due.
func (x *subscriptionIndex) get(ctx context.Context, scan func(context.Context) ([]summary, error)) (*indexSnapshot, error) {
	x.mu.Lock()
	latest := x.latest
	if x.running == nil && (latest == nil || time.Since(latest.ended) > scanPause*latest.ended.Sub(latest.began)) {
		x.running = &indexSnapshot{done: make(chan struct{}), began: time.Now()}
		go x.refresh(x.running, scan)
	}
	running := x.running
	x.mu.Unlock()
	if latest != nil {
		return latest, nil
	}
	select {
	case <-running.done:
		return running, running.err
	case <-ctx.Done():
		return nil, admin.Errorf(admin.ErrUnavailable, "the node is still reading the subscriptions, which requires a quorum; "+
			"try again in a few seconds, or see `posthouse cluster status`")
	}
}

func (x *subscriptionIndex) refresh(s *indexSnapshot, scan func(context.Context) ([]summary, error)) {
	defer close(s.done)
	ctx, cancel := context.WithTimeout(context.Background(), scanTimeout)
	defer cancel()
	s.rows, s.err = scan(ctx)
	s.ended = time.Now()

	x.mu.Lock()
	defer x.mu.Unlock()
	if x.release != nil {
		x.release.Stop()
	}
	x.running = nil
	x.latest = nil
	x.release = nil
	if s.err == nil && len(s.rows) > largeIndex {
		x.latest = s
		x.release = time.AfterFunc(indexLifetime, func() {
			x.mu.Lock()
			defer x.mu.Unlock()
			if x.latest == s {
				x.latest = nil
				x.release = nil
			}
		})
	}
}
