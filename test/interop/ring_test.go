//go:build external

package interop

import (
	"testing"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

// TestLibrariesExchangeMessagesAcrossARing connects each library to a different router in a ring of four, one of which stores messages. Each must
// receive the settled and unsettled messages of every other, and request/reply must work across the ring.
func TestLibrariesExchangeMessagesAcrossARing(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1,
		Routers: []cluster.Router{{Name: "b", To: []string{"a"}}, {Name: "c", To: []string{"b"}}, {Name: "d", To: []string{"c", "a"}}}})
	at := map[string]*cluster.Node{"python": c.Named("b"), "c": c.Named("a"), "cpp": c.Named("c"), "go-amqp": c.Named("d")}
	libraries := installedLibraries(t)
	for _, from := range libraries {
		t.Run("from "+from.name, func(t *testing.T) {
			address := unique("ring")
			p := from.start(t, unique("publisher"))
			p.connect("pub", at[from.name])
			p.sender("pub", "to", address)
			p.sender("pub", "settled", address, "settled=1")
			var readers []*peer
			for _, to := range libraries {
				r := to.start(t, unique("reader"))
				r.connect("1", at[to.name])
				r.receiver("1", "sub", address)
				p.probe("to", r, "sub")
				readers = append(readers, r)
			}
			p.publish("to", 1, 30)
			for _, r := range readers {
				r.wantDirect("sub", 1, 30)
			}
			for i := 31; i <= 60; i++ {
				p.send("settled", id(i), "size=100", "settled=1")
			}
			for _, r := range readers {
				r.wantDirect("sub", 31, 60)
				r.disconnect("1")
				r.finish()
			}
			p.disconnect("pub")
			p.finish()
		})
	}
	t.Run("requests", func(t *testing.T) { requestsAndReplies(t, c.Named("b"), c.Named("c"), c.Named("d"), c.Nodes[0]) })
}
