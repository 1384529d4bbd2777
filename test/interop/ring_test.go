//go:build external

package interop

import (
	"testing"

	"github.com/posthouse/posthouse/test/proc"
)

// TestRing: clients of each library at different routers, of which one keeps messages and the others find it by each other, hear each other, settled and not, and answer
// each other's requests.
func TestRing(t *testing.T) {
	t.Parallel()
	c := proc.Start(t, proc.Options{Nodes: 1, Routers: []proc.Router{{Name: "b", To: []string{"a"}}, {Name: "c", To: []string{"b"}}, {Name: "d", To: []string{"c", "a"}}}})
	at := map[string]*proc.Node{"python": c.Named("b"), "c": c.Named("a"), "cpp": c.Named("c"), "go-amqp": c.Named("d")}
	libraries := present(t)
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
				r.receiver("1", "news", address)
				p.probe("to", r, "news")
				readers = append(readers, r)
			}
			p.publish("to", 1, 30)
			for _, r := range readers {
				r.direct("news", 1, 30)
			}
			for i := 31; i <= 60; i++ {
				p.send("settled", id(i), "size=100", "settled=1")
			}
			for _, r := range readers {
				r.direct("news", 31, 60)
				r.disconnect("1")
				r.finish()
			}
			p.disconnect("pub")
			p.finish()
		})
	}
	t.Run("requests", func(t *testing.T) { requestsAndReplies(t, c.Named("b"), c.Named("c"), c.Named("d"), c.Nodes[0]) })
}
