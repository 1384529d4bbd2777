package clients

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/syncutil"
)

// quorumAddress is the address at which a client watches the router's health. A receiver on this address stays attached only
// while the router can reach a quorum and is not draining. The listings of addresses and links omit this address, because client
// libraries attach to it without the application's knowledge.
const quorumAddress = "$quorum"

// quorumGrace is how long a router may be without a quorum before it ends the links to quorumAddress. It is longer than an
// election, so that a leader change ends no links.
const quorumGrace = 3 * time.Second

// quorumWatch notifies clients that the router has lost its quorum, by ending their links to quorumAddress, so that the clients
// can look for a router that has a quorum. Without this signal, a consumer cannot distinguish a partitioned router from an empty
// queue.
//
// The links carry no messages. The router ends a link rather than the connection, because closing the connection would interrupt
// direct traffic, which needs no quorum, and the client might find no better router.
//
// A drain ends the links too. A node cannot take back the messages that a client has prefetched, but a client that knows of the
// drain can release those that it has not started to process.
type quorumWatch struct {
	node           string
	partitionedFor func() time.Duration
	links          syncutil.Set[*endpoint.Sender]
}

// attach accepts a receiver on quorumAddress, unless its connection is draining or the router has no quorum.
func (w *quorumWatch) attach(l *endpoint.Sender, work *connWork) *amqp.Error {
	if work.isDraining() {
		return w.errDraining()
	}
	if w.partitionedFor() > 0 {
		return w.errNoQuorum()
	}
	response := l.AttachResponse()
	response.Source = &amqp.Source{Address: response.Source.Address} // echo only the address, as the client spelled it
	link := &quorumLink{watch: w, sender: l}
	l.SetData(link)
	if l.Accept(response) {
		w.links.Add(l)
	}
	if work.isDraining() {
		link.reportDrain() // the drain began just now, and may have missed the link
	}
	return nil
}

func (w *quorumWatch) tick() {
	if w.partitionedFor() < quorumGrace {
		return
	}
	for _, l := range w.links.List() {
		l.ForceDetach(w.errNoQuorum())
	}
}

func (w *quorumWatch) errDraining() *amqp.Error {
	err := amqp.Errorf(amqp.ErrCondDetachForced,
		"node %s will close this connection; finish the messages that you have started, and release the others", w.node)
	err.Info = map[amqp.Symbol]any{"reason": "draining"}
	return err
}

func (w *quorumWatch) errNoQuorum() *amqp.Error {
	err := amqp.Errorf(amqp.ErrCondDetachForced, "node %s cannot reach a quorum; try another node", w.node)
	err.Info = map[amqp.Symbol]any{"reason": "no-quorum"}
	return err
}

// quorumLink is a client's receiver on quorumAddress.
type quorumLink struct {
	watch  *quorumWatch
	sender *endpoint.Sender
}

func (l *quorumLink) reportDrain() { l.sender.ForceDetach(l.watch.errDraining()) }

func (l *quorumLink) detached() { l.watch.links.Remove(l.sender) }

// partitionedFor returns how long the router has been unable to reach a quorum, or 0 if it can.
func (srv *Server) partitionedFor() time.Duration {
	if srv.uplink != nil {
		if since := srv.uplink.PartitionedSince(); !since.IsZero() {
			return max(time.Since(since), 1)
		}
	}
	return srv.store.PartitionedFor()
}

func watchesQuorum(l endpoint.Link, address string) bool {
	_, clientReceives := l.(*endpoint.Sender)
	return clientReceives && address == quorumAddress
}
