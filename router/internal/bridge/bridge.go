package bridge

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"math"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/syncutil"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/storage/tick"
)

const (
	dialTimeout   = 5 * time.Second
	attachTimeout = 10 * time.Second // includes TLS, SASL and the open
	idleTimeout   = 20 * time.Second // a broker that is silent for this long counts as down
	maxRetryPause = 2 * time.Second  // between two rounds over the broker's URLs
	// stopTimeout is how long a stopping bridge waits for outcomes. The source redelivers the messages that remain unsettled.
	stopTimeout  = time.Second
	closeTimeout = time.Second
)

// ownRouter is the name by which error texts refer to the bridge's own router; see handler.peer.
const ownRouter = "Posthouse"

// bridge moves messages in one direction between this router and an external broker, as a broker rule specifies. It connects as a
// client to both, joins the two connections with a relay, and reconnects after failures.
//
// A forwarding rule (Rule.Forward) is a rule whose broker is another Posthouse cluster. That cluster is called the hub, and this
// cluster is the site.
type bridge struct {
	cfg   *Config
	spec  model.Bridge
	stats *stats
	stop  context.CancelFunc

	// alias becomes the forwarder.alias of a forwarding rule's next relay. connectAndRelay chooses a new alias when the source
	// has reused message numbers, so that the target treats the source as new. Only the goroutine of run uses the field.
	alias string
}

func newBridge(cfg *Config, spec model.Bridge) *bridge {
	rule := &spec.Rule
	return &bridge{cfg: cfg, spec: spec, stats: &stats{
		log:    cfg.Logger.With("rule", rule.Name, "broker", rule.Broker, "direction", string(spec.Direction)),
		status: Status{Rule: rule.Name, Broker: rule.Broker, Direction: spec.Direction, State: Connecting, Since: time.Now()},
		logged: map[Cause]time.Time{},
	}}
}

// failure is the reason why a relay's pair of connections has ended.
type failure struct {
	cause Cause
	text  string
}

// run relays messages until ctx is done. The bridge uses a URL until that URL fails, and then tries the broker's other URLs in
// turn.
func (b *bridge) run(ctx context.Context) {
	if b.spec.Broker == nil {
		b.stats.setState(Down, "")
		b.stats.recordError(causeConnect, fmt.Sprintf("broker %q does not exist; add it, or remove the rule", b.spec.Rule.Broker))
		return
	}
	urls := b.spec.Broker.URLs
	current := 0
	syncutil.Retry(ctx, maxRetryPause, nil, func() {
		// Collect this round's errors, so that one URL's error does not hide another's.
		var failures []string
		for len(failures) < len(urls) {
			f := b.connectAndRelay(ctx, urls[current])
			if ctx.Err() != nil {
				return
			} else if f == nil {
				// The bridge has disconnected on purpose, and the URL is still good.
				continue
			}
			b.stats.setState(Down, "")
			current = (current + 1) % len(urls)
			failures = append(failures, f.text)
			if f.cause == causeLost {
				// This URL was working, so report the lost connection immediately and end the round. The next round starts at the
				// next URL.
				b.stats.recordError(f.cause, f.text)
				return
			}
			if len(failures) == len(urls) {
				b.stats.recordError(f.cause, strings.Join(slices.Compact(failures), "; "))
			}
		}
	})
}

// connectAndRelay relays messages over one pair of connections: one to the broker, and one to the bridge's own router. It returns
// nil if the bridge disconnected on purpose:
//   - ctx is done.
//   - The source of a forwarding rule reuses message numbers; see forwarder.decideStale.
//   - The rule's address has lost its last receiver. Revoking the credit would not be enough: the broker would keep the bridge as
//     its active consumer, and the parked messages (those that the target can never accept) would stay unsettled.
func (b *bridge) connectAndRelay(ctx context.Context, url string) *failure {
	if b.spec.Rule.Forward && b.cfg.Router.Formation() == "" {
		// The hub recognizes this site by its formation (the cluster's ID), which this node does not know yet. If the bridge
		// connected now, the hub would attribute the messages to another site, and could store some messages twice.
		return &failure{causeConnect, "this node is still starting"}
	}
	if f := b.checkQueueExists(ctx, url); f != nil {
		return f
	}
	nc, cfg, err := b.dial(ctx, url)
	if err != nil {
		return &failure{causeConnect, fmt.Sprintf("%s: %v", url, err)}
	}
	r := newRelay(b, url)
	var conns connections
	defer func() {
		r.close() // Deferred first, so that r is closed after the connections, whose handlers use r.
		if r.forwarder.hasDiverged() {
			b.alias = rand.Text()
		}
	}()
	defer conns.close()

	// Attach to the broker before the router. The router gives publishers credit as soon as the bridge consumes there, so the
	// broker must be ready for their messages by then.
	remote := conns.open(nc, cfg, url, r, b.brokerAttach(r.forwarder), b.spec.Direction == model.BrokerOut)
	if f := remote.awaitAttach(ctx); f != nil {
		return f
	}
	nc, routerEnd := net.Pipe()
	conns.wg.Go(func() { b.cfg.Router.Serve(routerEnd, &b.spec) })
	cfg = b.config()
	// The pipe is within this process, and needs no heartbeats.
	cfg.IdleTimeout = -1
	local := conns.open(nc, cfg, ownRouter, r, b.routerAttach(r.forwarder), b.spec.Direction == model.BrokerIn)
	if f := local.awaitAttach(ctx); f != nil {
		return f
	}

	for r.poll() && ctx.Err() == nil {
		select {
		case f := <-remote.failed:
			return f
		case f := <-local.failed:
			return f
		case <-ctx.Done():
		case <-time.After(tick.Until(pollInterval)):
		}
	}
	select {
	// Stop gracefully: wait briefly for the outcomes of the messages in flight, so that the messages are not sent twice.
	case <-r.stop():
	case <-remote.failed:
	case <-local.failed:
	case <-time.After(stopTimeout):
	}
	r.sendDeferredOutcomes()
	return nil
}

// checkQueueExists returns a failure if the bridge would send to a RabbitMQ 3 queue that does not exist. RabbitMQ 3 lets a sender
// attach to a missing queue, and then accepts and discards the messages. It does refuse a receiver on a missing queue, so the
// check probes with a receiver.
func (b *bridge) checkQueueExists(ctx context.Context, url string) *failure {
	address := b.spec.Rule.BrokerAddress
	if b.spec.Direction != model.BrokerOut || !strings.HasPrefix(address, "/amq/queue/") {
		return nil
	}
	nc, cfg, err := b.dial(ctx, url)
	if err != nil {
		return &failure{causeConnect, fmt.Sprintf("%s: %v", url, err)}
	}
	var conns connections
	defer conns.close()
	probe := b.newAttach()
	probe.Source.Address = address
	f := conns.open(nc, cfg, url, newRelay(b, url), probe, false).awaitAttach(ctx)
	if f != nil && f.cause == causeAttach && !strings.Contains(f.text, string(amqp.ErrCondNotFound)) {
		// The queue was not reported missing. It may be write-only for the user, or have an exclusive consumer.
		return nil
	}
	return f
}

// name returns the container-id and the link name. The name is the same at every node, because brokers identify a durable
// subscription by these two values.
func (b *bridge) name() string {
	return "posthouse-" + b.spec.Rule.Name + "-" + string(b.spec.Direction)
}

func (b *bridge) config() endpoint.Config {
	cfg := b.cfg.Limits
	cfg.ContainerID = b.name()
	if b.spec.Rule.Forward {
		// The hub lists its sites by container-id.
		cfg.ContainerID += "-" + b.spec.Broker.Site
		// Disable the bridge's own size limit, and leave the check to the target. A message that exceeded a limit here would end
		// the link on every redelivery.
		cfg.MaxMessageSize = math.MaxInt64
		// Use a larger session window than an ordinary client, on both connections, so that a long round trip does not limit
		// throughput.
		cfg.WindowBytes = maxUnsentBytes
		cfg.OfferedCapabilities = []amqp.Symbol{wire.CapabilityForward}
	}
	cfg.CloseTimeout = closeTimeout
	cfg.Properties = wire.WithVersions(map[amqp.Symbol]any{"product": "Posthouse bridge"})
	return cfg
}

// dial connects to one of the broker's nodes, and returns the settings for the connection.
func (b *bridge) dial(ctx context.Context, url string) (nc net.Conn, cfg endpoint.Config, err error) {
	broker := b.spec.Broker
	address, secure, err := model.ParseBrokerURL(url)
	if err != nil {
		return nil, cfg, err
	}
	host, _, _ := net.SplitHostPort(address)
	cfg = b.config()
	cfg.Hostname = cmp.Or(broker.Hostname, host)
	cfg.IdleTimeout = idleTimeout
	cfg.SASL = &endpoint.Credentials{User: broker.User, Password: broker.Password, External: broker.Certificate != ""}
	var tlsConfig *tls.Config
	if secure {
		if tlsConfig, err = broker.TLS(); err != nil {
			return nil, cfg, err
		}
		tlsConfig.ServerName = host
	}
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	if nc, err = b.cfg.Dial(ctx, address); err != nil || !secure {
		return nc, cfg, err
	}
	client := tls.Client(nc, tlsConfig)
	if err := client.HandshakeContext(ctx); err != nil {
		nc.Close()
		return nil, cfg, err
	}
	return client, cfg, nil
}

// newAttach returns the attach of a link on which every delivery gets an outcome.
func (b *bridge) newAttach() amqp.Attach {
	return amqp.Attach{Name: b.name(), SndSettleMode: amqp.SenderUnsettled, Source: &amqp.Source{}, Target: &amqp.Target{}}
}

// brokerAttach returns the attach for the broker. The terminus is durable, because RabbitMQ 3 would otherwise declare a transient
// queue.
func (b *bridge) brokerAttach(f *forwarder) amqp.Attach {
	if f != nil {
		return f.attach(b.newAttach(), b.spec.Direction == model.BrokerOut)
	}
	a, rule := b.newAttach(), &b.spec.Rule
	var capabilities []amqp.Symbol
	if rule.BrokerCapability != "" {
		capabilities = []amqp.Symbol{amqp.Symbol(rule.BrokerCapability)}
	}
	if b.spec.Direction == model.BrokerOut {
		a.Target = &amqp.Target{Address: rule.BrokerAddress, Durable: amqp.DurabilityConfiguration, Capabilities: capabilities}
	} else {
		// A subscription to a topic must collect messages while the bridge is disconnected (3.5.6). A closing detach would still
		// delete the subscription (2.6.6), so a bridge closes only its connection, never its link.
		a.Source = &amqp.Source{
			Address: rule.BrokerAddress, Durable: amqp.DurabilityConfiguration, ExpiryPolicy: amqp.ExpireNever, Capabilities: capabilities,
		}
	}
	return a
}

// adaptToPosthouse prepares source for a broker that is itself a Posthouse cluster. It removes the expiry policy "never" that
// brokerAttach has set, unless the rule's BrokerCapability is "topic". With that expiry policy, a cluster below feature level 3
// would create a durable subscription even on a queue, and the rule would copy the queue's messages instead of consuming them.
func adaptToPosthouse(source *amqp.Source) {
	if !slices.Contains(source.Capabilities, "topic") {
		source.ExpiryPolicy = ""
	}
}

// isRabbitExchange reports whether an address names an exchange at RabbitMQ 3.
func isRabbitExchange(address string) bool {
	return strings.HasPrefix(address, "/topic/") || strings.HasPrefix(address, "/exchange/")
}

func (b *bridge) routerAttach(f *forwarder) amqp.Attach {
	if f != nil {
		return f.attach(b.newAttach(), b.spec.Direction == model.BrokerIn)
	}
	a, rule := b.newAttach(), &b.spec.Rule
	if b.spec.Direction == model.BrokerIn {
		a.Target.Address = rule.Address
		return a
	}
	a.Source.Address = rule.Address
	switch {
	case rule.Queue:
		a.Source.Capabilities = []amqp.Symbol{"queue"}
	case rule.Subscription != "":
		a.Properties = map[amqp.Symbol]any{
			wire.PropSubscription: rule.Subscription, "posthouse:shared": rule.Shared,
		}
		if rule.Selector != "" {
			a.Source.Filter = selectorFilter(rule.Selector)
		}
	}
	return a
}

func selectorFilter(selector string) amqp.FilterSet {
	return amqp.FilterSet{{Name: "selector", Descriptor: amqp.FilterSelectorCode, Value: selector}}
}

// connections holds a relay's two connections.
type connections struct {
	all []*endpoint.Conn
	wg  sync.WaitGroup
}

// open starts a connection with one link for r. The bridge is the link's sender if sends is set, and otherwise the receiver. peer
// names the other end in errors.
func (cs *connections) open(nc net.Conn, cfg endpoint.Config, peer string, r *relay, attach amqp.Attach, sends bool) *handler {
	h := &handler{relay: r, peer: peer, attach: attach, sends: sends, attached: make(chan struct{}), failed: make(chan *failure, 1)}
	c := endpoint.Client(nc, cfg, h)
	cs.all = append(cs.all, c)
	cs.wg.Go(func() { h.fail(c.Run(context.Background())) })
	return h
}

func (cs *connections) close() {
	for _, c := range cs.all {
		if c.Remote() == nil {
			// The peer has not sent an open frame, so do not wait for a close frame.
			c.Abort()
		} else {
			c.Close(nil)
		}
	}
	cs.wg.Wait()
}

// handler is the endpoint.Handler of one of a relay's connections.
type handler struct {
	endpoint.BaseHandler
	relay  *relay
	peer   string
	attach amqp.Attach
	sends  bool

	attached chan struct{} // closed when the peer has accepted the link
	failed   chan *failure // receives the first failure
	opened   bool
}

func (h *handler) awaitAttach(ctx context.Context) *failure {
	select {
	case <-h.attached:
		return nil
	case f := <-h.failed:
		return f
	case <-ctx.Done():
	case <-time.After(attachTimeout):
	}
	return &failure{causeConnect, fmt.Sprintf("%s: no response within %v", h.peer, attachTimeout)}
}

// fail reports that the link, the session or the connection has ended. err is nil if the peer gave no reason.
func (h *handler) fail(err error) {
	// Classify the failure by how far the connection got.
	f := &failure{causeConnect, h.peer + ": "}
	select {
	case <-h.attached:
		f.cause = causeLost
	default:
		if errors.Is(err, endpoint.ErrAuthentication) {
			f.cause = causeLogin
		} else if h.opened {
			f.cause = causeAttach
			f.text += fmt.Sprintf("cannot attach to %q: ", h.attach.Source.Address+h.attach.Target.Address)
		}
	}
	f.text += strings.ReplaceAll(cmp.Or(err, errNoReason).Error(), "endpoint: ", "")
	select {
	case h.failed <- f:
	default:
	}
}

var errNoReason = errors.New("closed by peer without a reason")

// failWith calls fail, converting a nil *amqp.Error to a nil error.
func (h *handler) failWith(err *amqp.Error) {
	if err == nil {
		h.fail(nil)
	} else {
		h.fail(err)
	}
}

// errOwnCluster refuses a broker URL that points to a node of the rule's own cluster. Such a node would report success for
// messages that are lost: a topic accepts a message that has no receiver, and the rule discards a message that loops back.
var errOwnCluster = errors.New("this is a node of the rule's own cluster, not a broker; correct the broker's `urls` in the manifest")

// Opened attaches the link.
func (h *handler) Opened(c *endpoint.Conn, open *amqp.Open) {
	if open.Properties["amqp:connection-establishment-failed"] == true {
		// The broker is refusing the connection. Its close frame follows, and gives the reason.
		return
	}
	// Refuse a broker that has this cluster's own ID. The connection to the bridge's own router passes the check, because that
	// router's open frame has no properties.
	if formation, ok := open.Properties[wire.PropFormation].(string); ok && formation == h.relay.cfg.Router.Formation() {
		h.fail(errOwnCluster)
		return
	}
	if f := h.relay.forwarder; f != nil && h.peer != ownRouter {
		if err := f.hubOpened(open); err != nil {
			h.fail(err)
			return
		}
	}
	if open.Properties["product"] == "Posthouse" {
		adaptToPosthouse(h.attach.Source)
	}
	if open.Properties["product"] == "RabbitMQ" {
		h.adaptToRabbitMQ()
	}
	h.opened = true
	s, err := c.Begin()
	if err == nil && h.sends {
		_, err = s.NewSender(h.attach, nil)
	} else if err == nil {
		_, err = s.NewReceiver(h.attach, 0, nil)
	}
	// Ignore ErrClosed, which occurs if the peer's close arrived together with its open. Conn.Run is then about to return the
	// peer's reason, which is the better error to report.
	if err != nil && !errors.Is(err, endpoint.ErrClosed) {
		h.fail(err)
	}
}

// adaptToRabbitMQ enables the workarounds for RabbitMQ. It must be called before the link is attached.
func (h *handler) adaptToRabbitMQ() {
	h.relay.trace.isRabbitMQ = true
	if isRabbitExchange(h.attach.Source.Address) {
		// RabbitMQ ignores the expiry policy, and reads an exchange through a queue that ends with the connection.
		h.relay.stats.warn("RabbitMQ keeps no messages of an exchange while this rule is disconnected; " +
			"bind a durable queue to the exchange, and read that queue instead")
	}
}

// Attached passes the link to the relay.
func (h *handler) Attached(l endpoint.Link) {
	if l.Pending() {
		// The peer has initiated another link, which BaseHandler refuses.
		h.BaseHandler.Attached(l)
		return
	}
	if r := h.relay; r.forwarder != nil && !h.sends {
		for _, note := range r.stats.backlog.attached(&r.spec.Rule, l.Remote().Properties, time.Now()) {
			r.stats.log.Warn("check the backlog of a forwarding rule", "note", note)
		}
		r.sourceReported(l.Remote().Properties, nil)
	}
	h.relay.attached(l)
	close(h.attached)
}

// Detached reports the end of the link as a failure. If the link was lost with its session or connection and has no error,
// Detached reports nothing, because the end of that session or connection follows with a better reason.
func (h *handler) Detached(l endpoint.Link, d endpoint.Detached) {
	if d.Err != nil && h.relay.spec.Rule.BrokerSubscription != "" {
		d.Err = withSiteAdvice(d.Err)
	}
	if l.Name() == h.attach.Name && (!d.Lost || d.Err != nil) {
		h.failWith(d.Err)
	}
}

// Ended closes the connection when the session ends, because the bridge uses only one session.
func (h *handler) Ended(s *endpoint.Session, err *amqp.Error) {
	if err != nil {
		h.fail(err)
	}
	s.Conn().Close(nil)
}

func (h *handler) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	h.relay.received(d, r.Conn().Batch())
}

func (h *handler) StreamEnded(_ *endpoint.Receiver, st *endpoint.Stream, _ bool) {
	h.relay.streamEnded(st)
}

func (h *handler) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	if o.Final {
		h.relay.completed(o, s.Conn().Batch())
	}
}

func (h *handler) Credit(s *endpoint.Sender) {
	h.relay.wake(s.Conn().Batch())
	h.BaseHandler.Credit(s)
}

func (h *handler) SenderFlow(r *endpoint.Receiver, properties map[amqp.Symbol]any) {
	h.relay.sourceReported(properties, r.Conn().Batch())
}

func (h *handler) Drained(*endpoint.Receiver) { h.relay.drained() }
