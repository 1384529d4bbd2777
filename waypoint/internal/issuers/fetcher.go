// Package issuers keeps the signing keys of token issuers up to date.
//
// The leader of the meta group fetches each issuer's keys every 5 minutes. When the keys change, the leader commits them to the
// auth.State (the users, roles and issuers, of which every router has a copy). Every node can therefore verify tokens locally,
// even while the issuer is down. If each node fetched the keys itself, an edge router would need a network path to the issuer,
// and a login would wait for the network.
//
// A token with an unknown key may mean that the issuer has rotated its keys. The node that sees the token notifies the leader
// (ReportUnknownKeys), and the leader fetches early, but at most once every 10 seconds.
//
// The time and the error of the latest fetch are kept only in the leader's memory. Committing them would send the whole
// auth.State to every router after each fetch.
package issuers

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

const (
	refreshInterval = 5 * time.Minute
	// retryInterval is the pause after a failed fetch. It also rate-limits the early fetches for unknown keys, because anyone can
	// trigger such a fetch with a forged token.
	retryInterval = 10 * time.Second
	fetchTimeout  = 10 * time.Second
)

// Config configures a Fetcher. All fields are required.
type Config struct {
	Guard *auth.Guard // provides the list of issuers
	Fetch func(context.Context, Source) (Published, error)
	// Commit stores p for the named issuer. It does nothing if p is already stored, or if the issuer no longer has the Source
	// that p was fetched from.
	Commit func(ctx context.Context, name string, from Source, p Published) error
	Logger *slog.Logger
}

// Fetcher fetches the issuers' keys while this node leads the meta group. Each issuer has its own goroutine, so that an issuer
// that hangs does not delay the others. Fetcher is a prometheus.Collector, and is safe for concurrent use.
type Fetcher struct {
	cfg     Config
	running sync.WaitGroup

	mu      sync.Mutex
	leads   bool
	workers map[string]*worker // by the issuer's name
}

// worker is the state of one issuer's goroutine.
type worker struct {
	name       string
	source     Source
	started    time.Time
	unknownKey chan struct{}
	stop       context.CancelFunc

	// Fetcher.mu guards the fields below.
	succeeded time.Time
	failure   string // empty if the latest attempt has succeeded
}

// NewFetcher returns a Fetcher that is idle until Lead(true) is called.
func NewFetcher(cfg Config) *Fetcher {
	f := &Fetcher{cfg: cfg, workers: map[string]*worker{}}
	cfg.Guard.Watch(f.reconcile)
	return f
}

// Lead starts fetching if leads is true. Otherwise it stops fetching, and waits for the goroutines. Calls must not overlap.
func (f *Fetcher) Lead(leads bool) {
	f.mu.Lock()
	f.leads = leads
	f.mu.Unlock()
	f.reconcile()
	if !leads {
		f.running.Wait()
	}
}

// reconcile runs one worker for each issuer without static keys while this node leads, and none otherwise. It replaces a worker
// whose issuer now has another Source. reconcile does not wait for the stopped workers.
func (f *Fetcher) reconcile() {
	f.mu.Lock()
	defer f.mu.Unlock()
	var wanted map[string]*auth.Issuer
	if state := f.cfg.Guard.State(); f.leads && state != nil {
		wanted = state.Issuers
	}
	for name, w := range f.workers {
		if !w.source.Supplies(wanted[name]) {
			w.stop()
			delete(f.workers, name)
		}
	}
	for name, issuer := range wanted {
		if issuer.StaticKeys || f.workers[name] != nil {
			continue
		}
		ctx, stop := context.WithCancel(context.Background())
		w := &worker{name: name, source: sourceOf(issuer), started: time.Now(), unknownKey: make(chan struct{}, 1), stop: stop}
		f.workers[name] = w
		f.running.Go(func() { f.run(ctx, w) })
	}
}

func (f *Fetcher) run(ctx context.Context, w *worker) {
	var nextRequest time.Time // the earliest time at which an unknown key may trigger another fetch
	for ctx.Err() == nil {
		err := f.fetchAndCommit(ctx, w)
		if ctx.Err() != nil {
			return
		}
		f.record(w, err)
		if err != nil {
			tick.Sleep(ctx, retryInterval)
			continue
		}
		select {
		case <-ctx.Done():
		case <-time.After(refreshInterval):
		case <-w.unknownKey:
			// Enforce the rate limit by delaying the fetch, not by dropping the request. Otherwise forged tokens could use up the
			// limit and hide a real key rotation.
			tick.Sleep(ctx, time.Until(nextRequest))
			nextRequest = time.Now().Add(retryInterval)
		}
	}
}

func (f *Fetcher) fetchAndCommit(ctx context.Context, w *worker) error {
	fetching, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	published, err := f.cfg.Fetch(fetching, w.source)
	if err != nil {
		return err
	}
	if err := f.cfg.Commit(ctx, w.name, w.source, published); err != nil {
		return fmt.Errorf("store the keys: %w", err)
	}
	return nil
}

// record notes the outcome of an attempt, and logs the start and the end of a series of failures.
func (f *Fetcher) record(w *worker, err error) {
	f.mu.Lock()
	wasFailing := w.failure != ""
	if err == nil {
		w.succeeded = time.Now()
		w.failure = ""
	} else {
		// Limit the text to 1,000 characters and make it valid UTF-8, because the error may quote the issuer's response. The
		// conversion to runes replaces invalid bytes, which protobuf would refuse.
		w.failure = string([]rune(fmt.Sprintf("%.1000s", err)))
	}
	f.mu.Unlock()

	if err != nil && !wasFailing {
		f.cfg.Logger.Warn("cannot fetch an issuer's keys; any earlier keys stay in use", "issuer", w.name, "error", err)
	} else if err == nil && wasFailing {
		f.cfg.Logger.Info("fetched an issuer's keys after a failure", "issuer", w.name)
	}
}

// Refresh requests an early fetch of the named issuers' keys, subject to retryInterval. It does not block.
func (f *Fetcher) Refresh(names []string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, name := range names {
		if w := f.workers[name]; w != nil {
			tick.Wake(w.unknownKey)
		}
	}
}

// Fetches returns each issuer's latest error and the time of the latest successful fetch, since this node became the leader. The
// caller owns the result.
func (f *Fetcher) Fetches() *pb.KeyFetchesResponse {
	f.mu.Lock()
	defer f.mu.Unlock()
	fetches := map[string]*pb.KeyFetch{}
	for name, w := range f.workers {
		fetches[name] = &pb.KeyFetch{Error: w.failure}
		if !w.succeeded.IsZero() {
			fetches[name].SucceededAt = w.succeeded.UnixMilli()
		}
	}
	return &pb.KeyFetchesResponse{Issuers: fetches}
}

var keysAge = prometheus.NewDesc("posthouse_auth_issuer_keys_age_seconds",
	"Time since the meta group's leader last fetched an issuer's keys, or since its first attempt if none has succeeded.",
	[]string{"issuer"}, nil)

// Describe implements prometheus.Collector.
func (f *Fetcher) Describe(descs chan<- *prometheus.Desc) { descs <- keysAge }

// Collect implements prometheus.Collector.
func (f *Fetcher) Collect(metrics chan<- prometheus.Metric) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for name, w := range f.workers {
		age := min(time.Since(w.succeeded), time.Since(w.started))
		metrics <- prometheus.MustNewConstMetric(keysAge, prometheus.GaugeValue, age.Seconds(), name)
	}
}
