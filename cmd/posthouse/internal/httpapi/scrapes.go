package httpapi

import (
	"bytes"
	"compress/gzip"
	"context"
	"io"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"
)

const (
	// maxPageBytes bounds the memory of the pages that are still being sent. A page is a compressed rendering of all metrics. The
	// newest two pages are never evicted, even if they alone exceed the bound.
	maxPageBytes = 4 << 20
	maxCooldown  = 500 * time.Millisecond
)

// scrapes serves the metrics to any number of callers, with bounded memory and CPU time.
//
// Only one page is rendered at a time. A page serves all requests that arrived before the rendering began, so callers share the
// work but never get values from before their request. While a response is being sent, only the compressed page stays in memory.
//
// Slow readers can keep old pages in memory. When the pages exceed maxPageBytes (4 MiB), the oldest page is evicted and its
// readers are disconnected. For example, with pages of 1 MiB the fifth page evicts the first. With pages of 3 MiB, only the
// newest two remain.
//
// A limit on concurrent scrapes was rejected, because callers need no login, and a few callers that never read would use up the
// limit.
type scrapes struct {
	metrics prometheus.Gatherer

	// rendering is a channel that serves as a lock, and guards latest and cooldownUntil. A sync.Mutex would hang the simulation
	// tests: the holder may sleep, but their virtual time stands still while a goroutine waits for a mutex.
	rendering     chan struct{}
	latest        *metricsPage
	cooldownUntil time.Time

	mu      sync.Mutex
	readers map[*metricsPage]int // the number of readers of each page that is being sent
}

type metricsPage struct {
	begun   time.Time
	gzipped []byte
	err     error

	evicted context.Context
	evict   context.CancelFunc
}

var metricsFormat = expfmt.NewFormat(expfmt.TypeTextPlain)

// NewScrapes returns a handler of /metrics. Listeners that serve the same metrics should share one.
func NewScrapes(metrics prometheus.Gatherer) http.Handler {
	return &scrapes{metrics: metrics, rendering: make(chan struct{}, 1), readers: map[*metricsPage]int{}}
}

func (s *scrapes) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	page := s.open()
	defer s.close(page)
	if page.err != nil {
		http.Error(w, "gather the metrics: "+page.err.Error(), http.StatusInternalServerError)
		return
	}
	interrupted := make(chan struct{})
	stop := context.AfterFunc(page.evicted, func() {
		_ = http.NewResponseController(w).SetWriteDeadline(time.Unix(1, 0))
		close(interrupted)
	})
	defer func() {
		if !stop() {
			<-interrupted // Wait for the callback above, because it must not use w after the handler returns.
		}
	}()
	w.Header().Set("Content-Type", string(metricsFormat))
	if strings.Contains(r.Header.Get("Accept-Encoding"), "gzip") {
		w.Header().Set("Content-Encoding", "gzip")
		w.Write(page.gzipped)
	} else if text, err := gzip.NewReader(bytes.NewReader(page.gzipped)); err == nil {
		_, _ = io.Copy(w, text) // fails only if the client has gone
	}
}

// open returns a page whose rendering began after the call, and counts the caller as a reader. The caller must pass the page to
// close.
func (s *scrapes) open() *metricsPage {
	arrived := time.Now()
	s.rendering <- struct{}{}
	defer func() { <-s.rendering }()
	if s.latest == nil || !s.latest.begun.After(arrived) {
		// Pause between renderings, so that rendering leaves half of a core for other work. The pause lasts as long as the
		// previous rendering took, up to maxCooldown.
		time.Sleep(time.Until(s.cooldownUntil))
		page := &metricsPage{begun: time.Now()}
		page.gzipped, page.err = s.render()
		page.evicted, page.evict = context.WithCancel(context.Background())
		s.cooldownUntil = time.Now().Add(min(time.Since(page.begun), maxCooldown))
		s.latest = page
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.readers[s.latest]++
	s.evictLocked()
	return s.latest
}

func (s *scrapes) close(page *metricsPage) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.readers[page]--
	if s.readers[page] <= 0 { // negative if an eviction has already deleted the entry
		delete(s.readers, page)
	}
}

func (s *scrapes) evictLocked() {
	for len(s.readers) > 2 {
		var oldest *metricsPage
		total := 0
		for page := range s.readers {
			total += cap(page.gzipped)
			if oldest == nil || page.begun.Before(oldest.begun) {
				oldest = page
			}
		}
		if total <= maxPageBytes {
			return
		}
		oldest.evict()
		delete(s.readers, oldest)
	}
}

func (s *scrapes) render() (gzipped []byte, err error) {
	families, err := s.metrics.Gather()
	if err != nil {
		return nil, err
	}
	var page bytes.Buffer
	compressor := gzip.NewWriter(&page)
	encoder := expfmt.NewEncoder(compressor, metricsFormat)
	for _, family := range families {
		if err := encoder.Encode(family); err != nil {
			return nil, err
		}
	}
	err = compressor.Close()
	return page.Bytes(), err
}
