//go:build e2e

package system

import (
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

// link is one direction between two nodes.
type link struct{ from, to string }

// network has a proxy for each way in which one node can dial another. cluster.Options.Proxies would cover only the
// members, but a router also dials the members that it discovers. Clients bypass the network.
type network struct {
	t   testing.TB
	dir string

	mu      sync.Mutex
	proxies map[*cluster.Proxy]link // from the node that dials
	blocks  map[link]int            // how many faults block each link
	latency map[string]time.Duration
}

func newNetwork(t testing.TB) *network {
	return &network{t: t, dir: t.TempDir(), proxies: map[*cluster.Proxy]link{}, blocks: map[link]int{}, latency: map[string]time.Duration{}}
}

// redirects returns the directory from which a node learns which proxy to dial for an address.
func (w *network) redirects(node string) string { return filepath.Join(w.dir, node) }

// connect puts proxies between a node that has not started yet and some others.
func (w *network) connect(n *cluster.Node, others []*cluster.Node) {
	must(w.t, os.Mkdir(w.redirects(n.Name), 0o700))
	for _, other := range others {
		w.redirect(n, other)
		w.redirect(other, n)
	}
}

func (w *network) redirect(from, to *cluster.Node) {
	for _, address := range []string{to.RaftAddress(), to.RouterAddress()} {
		if address != "" {
			proxy := w.addProxy(link{from.Name, to.Name}, address)
			must(w.t, os.Symlink(proxy, filepath.Join(w.redirects(from.Name), address)))
		}
	}
}

// addProxy returns the address of a new proxy.
func (w *network) addProxy(l link, target string) string {
	proxy := cluster.NewProxy(w.t, target)
	w.include(l, proxy)
	return proxy.Address()
}

func (w *network) include(l link, proxy *cluster.Proxy) {
	w.change(func() { w.proxies[proxy] = l })
}

// block holds back the bytes on some links.
func (w *network) block(links ...link) (unblock func()) {
	add := func(count int) {
		for _, l := range links {
			w.blocks[l] += count
		}
	}
	w.change(func() { add(1) })
	return func() { w.change(func() { add(-1) }) }
}

func (w *network) setLatency(node string, latency time.Duration) {
	w.change(func() { w.latency[node] = latency })
}

// change calls edit with the lock held, and applies the result to all proxies.
func (w *network) change(edit func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	edit()
	for proxy, l := range w.proxies {
		proxy.Silence(w.blocks[l] > 0, w.blocks[link{l.to, l.from}] > 0)
		proxy.Delay(max(w.latency[l.from], w.latency[l.to]), 0)
	}
}
