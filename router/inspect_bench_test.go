package router

import (
	"net"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// attached is a client in bytes: it opens, begins, attaches so many links to publish, and says nothing more.
func attached(links int) []byte {
	b := amqp.HeaderAMQP.Append(nil)
	b = amqp.AppendFrame(b, 0, &amqp.Open{ContainerID: "many", MaxFrameSize: 1 << 16})
	b = amqp.AppendFrame(b, 0, &amqp.Begin{IncomingWindow: 100, OutgoingWindow: 100, HandleMax: 1 << 16})
	for i := range uint32(links) {
		b = amqp.AppendFrame(b, 0, &amqp.Attach{Name: "link " + strconv.Itoa(int(i)), Handle: i, Target: &amqp.Target{Address: "orders." + strconv.Itoa(int(i))}, InitialDeliveryCount: amqp.Some(uint32(0))})
	}
	return b
}

// BenchmarkLinks lists all links of many connections, page by page; of all pages, the slowest is told.
func BenchmarkLinks(b *testing.B) {
	const connections, links, page = 500, 20, 500
	r := start(b, plain)[0]
	said := attached(links)
	var wg sync.WaitGroup
	b.Cleanup(wg.Wait) // when all are closed
	for range connections {
		nc, err := net.Dial("tcp", r.cfg.Clients.Addr().String())
		if err != nil {
			b.Fatal(err)
		}
		wg.Go(func() {
			for buf := make([]byte, 4096); err == nil; {
				_, err = nc.Read(buf)
			}
		})
		b.Cleanup(func() { nc.Close() })
		if _, err := nc.Write(said); err != nil {
			b.Fatal(err)
		}
	}
	eventually(b, "all are attached", func() bool { return r.limits.links.used.Load() == connections*links })
	var slowest time.Duration
	for b.Loop() {
		n := 0
		for from, more := (LinkPosition{}), true; more; {
			began := time.Now()
			var infos []LinkInfo
			infos, from, more = r.Links(Filter{}, 0, from, page)
			slowest = max(slowest, time.Since(began))
			n += len(infos)
		}
		if n != connections*links {
			b.Fatalf("%d links", n)
		}
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*connections*links), "ns/link")
	b.ReportMetric(float64(slowest.Microseconds()), "µs/page-max")
}
