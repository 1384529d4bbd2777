package clients_test

import (
	"net"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// attachFrames returns the bytes of a client that opens a connection and a session and attaches the given number of
// senders.
func attachFrames(links int) []byte {
	b := amqp.HeaderAMQP.Append(nil)
	b = amqp.AppendFrame(b, 0, &amqp.Open{ContainerID: "many", MaxFrameSize: 1 << 16})
	b = amqp.AppendFrame(b, 0, &amqp.Begin{IncomingWindow: 100, OutgoingWindow: 100, HandleMax: 1 << 16})
	for i := range uint32(links) {
		b = amqp.AppendFrame(b, 0, &amqp.Attach{Name: "link " + strconv.Itoa(int(i)), Handle: i,
			Target: &amqp.Target{Address: "orders." + strconv.Itoa(int(i))}, InitialDeliveryCount: amqp.Some(uint32(0))})
	}
	return b
}

// BenchmarkLinks pages through the links of many connections and reports the slowest page.
func BenchmarkLinks(b *testing.B) {
	const connections, links, page = 500, 20, 500
	r := Start(b, Plain)[0]
	frames := attachFrames(links)
	var wg sync.WaitGroup
	b.Cleanup(wg.Wait) // runs after the connections are closed
	for range connections {
		nc, err := net.Dial("tcp", r.Config.Clients.Addr().String())
		if err != nil {
			b.Fatal(err)
		}
		wg.Go(func() {
			for buf := make([]byte, 4096); err == nil; {
				_, err = nc.Read(buf)
			}
		})
		b.Cleanup(func() { nc.Close() })
		if _, err := nc.Write(frames); err != nil {
			b.Fatal(err)
		}
	}
	Eventually(b, "all links are attached", func() bool { return r.Ledger().Total(account.Links) == connections*links })
	var slowest time.Duration
	for b.Loop() {
		n := 0
		for from, more := (router.LinkPosition{}), true; more; {
			began := time.Now()
			var infos []router.LinkInfo
			infos, from, more = r.Links(router.Filter{}, 0, from, page)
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
