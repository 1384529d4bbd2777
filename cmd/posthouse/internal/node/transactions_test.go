package node

import (
	"math/rand/v2"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// A transaction stores its large messages intact and in order, in several shards, and direct subscribers get them too.
func TestG01TransactionDeliversLargeMessagesIntact(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	n := start(t)
	c := connect(t, n)
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	receivers := map[string]*goamqp.Receiver{"news": c.receiver("news")}
	for _, queue := range []string{"a", "b", "c"} {
		receivers[queue] = c.receiver(queue, "queue")
	}
	client, err := endpointtest.DialTransacted(c.ctx, n.clientListener.Addr().String(), nil)
	must(err)
	defer client.Abort()

	type sent struct {
		to   string
		size int
	}
	body := func(m sent) []byte {
		b := make([]byte, m.size)
		_, _ = rand.NewChaCha8([32]byte{m.to[0]}).Read(b)
		return b
	}
	post := func(messages []sent) *endpointtest.Transaction {
		tx, err := client.Declare(c.ctx)
		must(err)
		relay, err := client.Sender(c.ctx, "")
		must(err)
		defer relay.Link.Detach(true, nil) // JMS closes producers before it commits
		for _, m := range messages {
			must(tx.Send(c.ctx, relay, &amqp.Message{Properties: &amqp.Properties{To: m.to}, Data: [][]byte{body(m)}}))
		}
		return tx
	}
	must(post([]sent{{"a", 3 << 20}, {"news", 3 << 20}}).Rollback(c.ctx))
	for _, messages := range [][]sent{
		{{"a", 17 << 20}}, // above the read-ahead of other messages
		{{"a", 1_100_000}, {"a", 10}, {"a", 3 << 20}, {"b", 3 << 20}, {"c", 1_100_000}, {"news", 5 << 20}, {"news", 1_100_000}},
	} {
		must(post(messages).Commit(c.ctx))
		for _, m := range messages {
			c.expect(receivers[m.to], string(body(m)))
		}
	}
}
