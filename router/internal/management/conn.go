package management

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
)

const (
	address = "/management"
	// maxRequestSize is in bytes, and has room for the longest percent-encoded address.
	maxRequestSize = 8 << 10
	// requestMemory estimates the bytes used by a request, its goroutine and the reply. The reply can be as large as the request,
	// because it repeats the request's message-id.
	requestMemory = 4 * maxRequestSize
)

// ExtendOpen adds two properties to the open frame for RabbitMQ's clients. Call it from Handler.Opened.
//
// The version is the RabbitMQ version whose requests this package understands. The Java and .NET clients refuse a lower version.
// The Java client also needs the name of the node.
func ExtendOpen(c *endpoint.Conn, open *amqp.Open, node string) {
	if IsRabbitMQClient(open) {
		c.ExtendOpen(map[amqp.Symbol]any{"version": "4.2.0", "node": node})
	}
}

// MustDeclare reports whether the client must declare a queue, instead of creating it by attaching a link. RabbitMQ's clients
// expect this. A queue that an attach created would also lack the client's queue arguments, and so conflict with a later
// declaration. The result is false on a node that is not a cluster member, where clients cannot declare queues.
func (s *Service) MustDeclare(c *endpoint.Conn) bool {
	return IsRabbitMQClient(c.Remote()) && s.cfg.isMember()
}

// IsRabbitMQClient reports whether an open frame comes from a RabbitMQ client. These clients put a virtual host in the hostname.
func IsRabbitMQClient(open *amqp.Open) bool {
	return strings.HasPrefix(open.Hostname, virtualHostPrefix)
}

const virtualHostPrefix = "vhost:"

// CheckVirtualHost refuses a RabbitMQ client that asks for a virtual host other than the served one. All clients share one set of
// queues, so programs that expect to be separate would consume each other's messages (G11). Other clients send a DNS name as the
// hostname, and always pass.
func CheckVirtualHost(open *amqp.Open, served string) *amqp.Error {
	name, isNamed := strings.CutPrefix(open.Hostname, virtualHostPrefix)
	name = cmp.Or(name, "/")
	if !isNamed || name == served {
		return nil
	}
	return amqp.Errorf(amqp.ErrCondNotFound, "the virtual host %.200q does not exist: a cluster has only one, and this node's setting "+
		"amqp.virtual-host is %q; connect to that virtual host, or change the setting", name, served)
}

// CapabilityDirectReply on a dynamic source requests RabbitMQ's direct reply-to. Posthouse responds with a temporary address,
// which must be formatted with QueuePath, as the clients expect.
const CapabilityDirectReply amqp.Symbol = "rabbitmq:volatile-queue"

// ReplyDelay returns how long each message must be held back from a client's receiving link. The result is 0, except for direct
// reply-to with RabbitMQ's Go client.
//
// The delay avoids a race in that client's Requester, which discards a reply unless it has already processed the outcome (the
// acknowledgement) of the request. Posthouse sends the outcome and delivers the request at the same moment, so a fast reply can
// arrive together with the outcome. Without the delay, up to a quarter of such replies were lost.
//
// The Go client is recognized by the absence of the connection property "product". The Java client, which has no such race, sends
// that property.
func ReplyDelay(l endpoint.Link) time.Duration {
	source := l.Remote().Source
	isDirectReply := source.Dynamic && slices.Contains(source.Capabilities, CapabilityDirectReply)
	_, namesProduct := l.Conn().Remote().Properties["product"]
	if !isDirectReply || namesProduct {
		return 0
	}
	return 5 * time.Millisecond
}

// QueuePath returns the address of a queue as RabbitMQ's clients write it: /queues/NAME.
func QueuePath(address string) string { return queuesPath + url.PathEscape(address) }

// Serves reports whether a client's link is to or from /management.
func Serves(l endpoint.Link) bool {
	a := l.Remote()
	if a.Role == amqp.RoleSender {
		return a.Target != nil && a.Target.Address == address
	}
	return a.Source != nil && a.Source.Address == address
}

// Conn holds the management links and the exclusive queues of one connection. The zero value is ready to use. The methods of Conn
// and Pair must be called on the connection's reader goroutine.
type Conn struct {
	pairs  map[string]*Pair // by link name
	claims *claims          // nil before the first link
}

// Pair is a request link and a reply link with the same name. The Pair is the endpoint.Link.Data of both links.
type Pair struct {
	conn     *Conn
	service  *Service
	actor    auth.Actor
	requests *endpoint.Receiver // requests and replies are each nil while that link is not attached
	replies  *endpoint.Sender

	cancel context.CancelFunc // set from the arrival of a request until its reply is sent
	reply  []byte             // set while the reply waits for credit
}

// Attach accepts a link for which Serves is true, or returns the error with which to refuse the link.
func (c *Conn) Attach(s *Service, l endpoint.Link, actor auth.Actor) *amqp.Error {
	p := c.pairs[l.Name()]
	if p == nil {
		p = &Pair{conn: c, service: s, actor: actor}
	}
	response := l.AttachResponse()
	response.Properties = map[amqp.Symbol]any{"paired": true}
	switch requests, clientSends := l.(*endpoint.Receiver); {
	case clientSends && p.requests == nil:
		p.requests = requests
		response.Target = &amqp.Target{Address: address}
		response.MaxMessageSize = maxRequestSize
		response.RcvSettleMode = amqp.ReceiverFirst
		p.requests.Accept(response, 1)
	case !clientSends && p.replies == nil:
		p.replies = l.(*endpoint.Sender)
		response.Source = &amqp.Source{Address: address}
		response.SndSettleMode = amqp.SenderSettled
		p.replies.Accept(response)
	default:
		return amqp.Errorf(amqp.ErrCondResourceLocked, "the link %.200q is already attached to %s; use another name", l.Name(), address)
	}
	l.SetData(p)
	if c.pairs == nil {
		c.pairs = map[string]*Pair{}
		c.claims = &claims{service: s, actor: actor, account: l.Conn().Account(), byAddress: map[string]*Claim{}}
	}
	c.pairs[l.Name()] = p
	return nil
}

// Delivered starts a request. If the request cannot start or cannot get a reply, Delivered detaches the link with an error. It
// does not reject the delivery, because requests are usually presettled, so the client would never see the rejection.
func (p *Pair) Delivered(d *endpoint.Delivery) {
	link := p.requests
	link.Conn().CountRequest()
	if err := p.admit(d); err != nil {
		link.ForceDetach(err)
		return
	}
	link.Settle(d.Ref, amqp.Accepted{}, nil)
	request := bytes.Clone(d.Message.Bytes())
	ctx, cancel := context.WithCancel(context.Background())
	p.cancel = cancel
	from := caller{actor: p.actor, claims: p.conn.claims, knowsAllStatuses: IsRabbitMQClient(link.Conn().Remote())}
	from.claims.requests.Go(func() {
		reply, outage := p.service.serve(ctx, from, request)
		if outage != nil {
			link.Conn().Close(outage)
			return
		}
		link.Post(func() {
			p.reply = reply
			p.Credit()
		})
	})
}

// admit charges the user for a request's memory, or returns the reason why the request cannot start.
func (p *Pair) admit(d *endpoint.Delivery) *amqp.Error {
	if p.replies == nil {
		return p.errNoReplyLink()
	}
	if _, transactional := d.State.(amqp.TransactionalState); transactional {
		return amqp.Errorf(amqp.ErrCondNotAllowed, "a request to %s cannot be rolled back; send it outside of transactions", address)
	}
	if p.cancel != nil {
		return amqp.Errorf(amqp.ErrCondTransferLimitExceeded, "%s takes one request at a time; wait for credit", address)
	}
	if err := p.requests.Conn().Account().Take(account.ConnectionMemory, requestMemory); err != nil {
		return amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "%v", err)
	}
	return nil
}

func (p *Pair) errNoReplyLink() *amqp.Error {
	return amqp.Errorf(amqp.ErrCondPreconditionFailed,
		"there is no link for the reply; attach a receiver named %.200q to %s", p.requests.Name(), address)
}

// Credit sends the reply that is waiting for credit, if any. If the client has asked to drain the link, Credit then completes the
// drain.
func (p *Pair) Credit() {
	if p.replies == nil {
		return
	}
	if p.reply != nil {
		switch _, err := p.replies.Send(&endpoint.Outgoing{Tail: p.reply}, nil); {
		case err == nil:
			p.endRequest()
			p.requests.Grant(1, nil)
		case errors.Is(err, endpoint.ErrTooLarge):
			p.replies.ForceDetach(amqp.Errorf(amqp.ErrCondMessageSizeExceeded,
				"the reply has %d bytes; raise the link's max-message-size", len(p.reply)))
		}
		// Any other error needs no handling here: the endpoint later calls either Credit, which retries, or Detached.
	}
	p.replies.Drained(nil)
}

// endRequest cancels the current request, if any, and releases the request's memory.
func (p *Pair) endRequest() {
	if p.cancel == nil {
		return
	}
	p.cancel()
	p.cancel = nil
	p.reply = nil
	p.requests.Conn().Account().Release(account.ConnectionMemory, requestMemory)
}

// Detached removes a link from the pair. A request that has not been answered may or may not take effect.
func (p *Pair) Detached(l endpoint.Link) {
	if _, clientSends := l.(*endpoint.Receiver); clientSends {
		p.endRequest()
		p.requests = nil
	} else {
		p.replies = nil
	}
	if p.cancel != nil {
		// The reply link has ended during a request. End the request too, because a later receiver with the same name would
		// mistake the reply for the answer to a new request.
		p.requests.ForceDetach(p.errNoReplyLink())
	}
	if p.requests == nil && p.replies == nil {
		delete(p.conn.pairs, l.Name())
	}
}
