//go:build e2e

package broker

import "testing"

func TestG06EchoesEvictNothing(t *testing.T) {
	inBothDirections(t, oneNode, func(t *testing.T, p *pair) {
		p.source.run("subscription create replies tele.reply")
		p.target.run("subscription create all tele.#")
		p.forward()
		p.forwardBack("max-messages: 10")
		p.target.awaitBacklog("back", 0)
		p.target.run("subscription pause back")
		p.target.fill([]string{"reply"}, "tele.reply")
		p.source.fill(ids("m", 100), "tele.pump")
		p.target.awaitBacklog("all", 101)
		p.target.awaitBacklog("back", 1)

		p.target.run("subscription resume back")
		p.source.awaitBacklog("replies", 1)
		_, gaps := p.source.takeAll("replies")
		p.source.wantGaps(gaps, "")
	})
}
