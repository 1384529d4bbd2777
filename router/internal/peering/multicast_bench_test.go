package peering_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// BenchmarkReroute measures a route change while peers subscribe to many addresses.
func BenchmarkReroute(b *testing.B) {
	r := Start(b, Plain, Plain, Plain)[0]
	const addresses = 200_000
	for _, node := range []string{"b", "c"} {
		for i := range addresses {
			r.Forwarder.Table.SetRemoteInterest(node, fmt.Sprint("news.", i), 1)
		}
	}
	for b.Loop() {
		r.Forwarder.Table.Reroute()
	}
}

// BenchmarkRerouteManyNodes measures a route change with a hundred peers on each of many anycast or multicast
// addresses.
// It also reports the longest wait for the table's lock.
func BenchmarkRerouteManyNodes(b *testing.B) {
	const nodes, addresses = 100, 10_000
	for _, d := range []store.Distribution{store.Balanced, store.Multicast} {
		b.Run(fmt.Sprint(d), func(b *testing.B) {
			all := map[string]store.Distribution{}
			for i := range addresses {
				all[fmt.Sprint("jobs.", i)] = d
			}
			r := Start(b, WithStore(&FakeStore{Distributions: all}))[0]
			for i := range nodes {
				name := fmt.Sprint("n", i)
				r.Forwarder.Table.SetPeerLink(name, &neighbor.Link{Node: name})
			}
			for name := range all {
				for i := range nodes {
					if d == store.Balanced || (i+len(name)*7+int(name[len(name)-1]))%13 != 0 {
						r.Forwarder.Table.SetRemoteInterest(fmt.Sprint("n", i), name, 1)
					}
				}
			}
			ended, longest := make(chan struct{}), make(chan time.Duration)
			go func() {
				most := time.Duration(0)
				for {
					select {
					case <-ended:
						longest <- most
						return
					case <-time.After(50 * time.Microsecond):
					}
					began := time.Now()
					r.Forwarder.Table.Find("news")
					most = max(most, time.Since(began))
				}
			}()
			for b.Loop() {
				r.Forwarder.Table.Reroute()
			}
			close(ended)
			b.ReportMetric(float64((<-longest).Microseconds()), "µs-locked")
		})
	}
}
