package node

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"sync"
	"time"
)

const (
	// freshLookupWait is how long a dial waits for a DNS lookup before it falls back to the last known addresses.
	freshLookupWait = 100 * time.Millisecond
	// minDialTime is the minimum time that dial spends on each address of a host before timing out and trying the next address.
	minDialTime = 500 * time.Millisecond
)

// redirectsEnv names an environment variable that lets tests put a proxy between two members. The member list cannot do that,
// because it gives every node the same address for a member. The variable's value is a directory of symbolic links. A link's name
// is an address, and the link's target is the address to dial instead.
const redirectsEnv = "POSTHOUSE_TEST_REDIRECTS"

// resolver dials other nodes without making the cluster depend on a working name server.
//
// A net.Dialer resolves the name within the dial's deadline. Raft and the router give a dial one to three seconds, so with a slow
// name server no dial would ever succeed. Here a lookup outlives the dial that started it, and caches the result for the next
// dial. For example, if the name server takes 5 s, the first dials time out. Once the lookup has finished, each dial waits at
// most 100 ms (freshLookupWait) for a fresh result, and then uses the cached addresses.
//
// Every dial starts a lookup unless a lookup is already running, so a node that moves is found as soon as the name server has the
// new address. A failed lookup keeps the last known addresses. Stale addresses are safe to try, because nodes identify each other
// in their handshakes.
type resolver struct {
	lookup    func(ctx context.Context, host string) ([]string, error)
	log       *slog.Logger
	redirects string // the directory that redirectsEnv names; "" outside tests

	ctx     context.Context // the context of all lookups
	cancel  context.CancelFunc
	lookups sync.WaitGroup

	mu    sync.Mutex
	hosts map[string]*hostEntry // bounded, because the names come only from the configuration and the member list
}

// hostEntry is the lookup state of one host name. It is guarded by resolver.mu.
type hostEntry struct {
	addrs   []string      // from the last successful lookup
	err     error         // the error of the last lookup
	done    chan struct{} // closed when the running lookup ends; nil if none is running
	started time.Time     // when the running lookup began
}

func newResolver(log *slog.Logger) *resolver {
	r := &resolver{lookup: net.DefaultResolver.LookupHost, log: log, redirects: os.Getenv(redirectsEnv), hosts: map[string]*hostEntry{}}
	r.ctx, r.cancel = context.WithCancel(context.Background())
	return r
}

// close cancels the running lookups and waits until they have ended.
func (r *resolver) close() {
	r.mu.Lock()
	r.cancel()
	r.mu.Unlock()
	r.lookups.Wait()
}

// isHostName reports whether host needs a lookup.
func isHostName(host string) bool {
	_, err := netip.ParseAddr(host)
	return host != "" && err != nil
}

// prefetch starts a lookup for a host:port, so that the addresses are cached in case the name server fails before the first dial.
func (r *resolver) prefetch(address string) {
	if host, _, _ := net.SplitHostPort(address); isHostName(host) {
		r.refresh(host)
	}
}

// refresh starts a lookup of host unless a lookup is already running, and returns a copy of the host's entry.
func (r *resolver) refresh(host string) hostEntry {
	r.mu.Lock()
	defer r.mu.Unlock()
	e := r.hosts[host]
	if e == nil {
		e = &hostEntry{}
		r.hosts[host] = e
	}
	if e.done == nil && r.ctx.Err() == nil {
		e.done = make(chan struct{})
		e.started = time.Now()
		r.lookups.Go(func() { r.update(host, e) })
	}
	return *e
}

func (r *resolver) update(host string, e *hostEntry) {
	addrs, err := r.lookup(r.ctx, host)
	r.mu.Lock()
	failedBefore := e.err != nil
	if e.err = err; err == nil {
		e.addrs = addrs
	}
	addrs = e.addrs
	close(e.done)
	e.done = nil
	r.mu.Unlock()
	switch {
	case err == nil && failedBefore:
		r.log.Info("host name resolves now", "host", host, "addresses", addrs)
	case err != nil && !failedBefore && r.ctx.Err() == nil:
		r.log.Warn("cannot resolve a host name; retrying", "host", host, "last-known", addrs, "error", err)
	}
}

// resolve returns at least one address of host, or an error.
func (r *resolver) resolve(ctx context.Context, host string) ([]string, error) {
	before := r.refresh(host)
	var fallback <-chan time.Time
	if len(before.addrs) > 0 {
		fallback = time.After(freshLookupWait - time.Since(before.started))
	}
	select {
	case <-before.done:
	case <-fallback:
	case <-ctx.Done():
		return nil, fmt.Errorf("lookup %s: no response from the name server yet: %w", host, ctx.Err())
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	e := r.hosts[host]
	if len(e.addrs) == 0 {
		return nil, e.err
	}
	return e.addrs, nil
}

// dial opens a TCP connection to a host:port. It tries the host's addresses in order.
func (r *resolver) dial(ctx context.Context, address string) (net.Conn, error) {
	if r.redirects != "" {
		if proxy, err := os.Readlink(filepath.Join(r.redirects, address)); err == nil {
			address = proxy
		}
	}
	host, port, _ := net.SplitHostPort(address)
	if !isHostName(host) {
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	}
	addrs, err := r.resolve(ctx, host)
	for i, addr := range addrs {
		var d net.Dialer
		if deadline, ok := ctx.Deadline(); ok {
			d.Timeout = max(time.Until(deadline)/time.Duration(len(addrs)-i), minDialTime)
		}
		var c net.Conn
		if c, err = d.DialContext(ctx, "tcp", net.JoinHostPort(addr, port)); err == nil {
			return c, nil
		}
	}
	return nil, err
}
