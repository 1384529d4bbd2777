package clients

import (
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/forward/temporary"
)

// consumer is a client's non-durable receiver.
type consumer struct {
	*subscriber.Subscriber
	address   string
	entry     *table.Address
	client    *clientConn
	temporary *temporary.Consumer // set for a temporary queue of this router; owned by the reader goroutine
}

// credit sends the messages that the client's credit allows, and answers a flow that has the drain flag.
func (c *consumer) credit(b *endpoint.Batch) {
	c.Flush(b)
	if c.temporary != nil {
		c.temporary.Credit(b)
		return
	}
	drained := c.Link.Draining() && !c.Link.Pending()
	if x := anycast.At(c.entry); x != nil {
		x.Credit(c.Subscriber, b)
		drained = drained && x.Drain(c.Subscriber)
	}
	if drained {
		c.Link.Drained(b)
	}
}

func (c *consumer) close() {
	fwd := c.client.server.fwd
	fwd.Table.Unsubscribe(c.entry, c.Subscriber)
	if c.temporary != nil {
		c.temporary.Detach()
	}
	fwd.Temporaries.Detach(c.address, c.Link)
	c.Close(c.Link.Conn().Batch())
}
