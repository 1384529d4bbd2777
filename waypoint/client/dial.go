package client

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"syscall"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/storage/tick"
)

const (
	// dialTimeout bounds an attempt to connect to one node, including the login, which a busy node delays by up to 9 seconds.
	dialTimeout = 15 * time.Second
	// fallbackDelay is how long dialAny waits for a node before it tries the next node in parallel. Waiting for an error is not
	// enough, because a frozen node neither answers nor refuses the connection.
	fallbackDelay = time.Second
)

// dialResult is the result of an attempt to connect to one node.
type dialResult struct {
	index int         // the node's index in the list that dialAny was given
	conn  *connection // nil if the attempt has failed
	err   error       // why the attempt has failed or, if conn is set, why the node is unhealthy
}

// dialAny tries each node once, and returns the first connection to a healthy node. If no node is healthy, dialAny settles for a
// node that only lacks a quorum, because such a node can still forward direct messages. The result then has both conn and err. If
// there is no connection at all, err has the errors of all nodes.
//
// The attempts overlap, so that a frozen node does not cost a whole dialTimeout. The next attempt starts when an earlier attempt
// ends, or after fallbackDelay. For example, if node A is frozen and B refuses connections, dialAny tries A at once, B after 1 s,
// and C as soon as B has refused.
func dialAny(ctx context.Context, nodes []*node, o *Options) dialResult {
	o, err := o.withToken(ctx)
	if err != nil {
		return dialResult{err: err}
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make(chan dialResult)
	failures := make([]error, len(nodes))
	var fallback dialResult
	started := 0
	for finished := 0; finished < len(nodes); {
		if started < len(nodes) {
			go dialAndReport(ctx, nodes[started], started, o, results)
			started++
		}
		// The timer has two uses:
		//   - While some nodes are untried, the timer starts the next attempt.
		//   - Once all attempts have started, the timer ends the wait for silent nodes, but only if there is already an answer to
		//     return: a connection to a node without a quorum, or a refused login.
		var fallbackTimer <-chan time.Time
		hasAnswer := fallback.conn != nil || slices.ContainsFunc(failures, isLoginError)
		if started < len(nodes) || hasAnswer {
			fallbackTimer = time.After(fallbackDelay)
		}
		select {
		case <-fallbackTimer:
			if started == len(nodes) {
				finished = len(nodes)
			}
		case <-ctx.Done():
			finished = len(nodes)
		case r := <-results:
			finished++
			switch {
			case r.conn == nil:
				failures[r.index] = r.err
			case r.err == nil:
				fallback.discard()
				return r
			case fallback.conn == nil:
				fallback = r
			default:
				r.discard()
			}
		}
	}
	if fallback.conn != nil {
		return fallback
	}
	return dialResult{err: summarize(ctx, nodes, failures)}
}

var errTokenUnchecked = temporary(errors.New("the node cannot check the token: it does not know the token's key, or is busy; see its log"))

// dialFirst makes a client's first connection. It calls dialAny, and retries every second while the nodes cannot check the login
// token, until ctx ends. Retrying helps when the token's issuer has rotated its signing keys: the first attempt fails, but makes
// the cluster fetch the new key.
func dialFirst(ctx context.Context, nodes []*node, o *Options) dialResult {
	r := dialAny(ctx, nodes, o)
	for errors.Is(r.err, errTokenUnchecked) && tick.Sleep(ctx, time.Second) {
		// Ignore the error of an attempt that ctx has interrupted, because that error would hide errTokenUnchecked.
		if next := dialAny(ctx, nodes, o); next.conn != nil || ctx.Err() == nil {
			r = next
		}
	}
	return r
}

// dialAndReport connects to a node and sends the result to results. If ctx has ended, it discards the connection instead.
func dialAndReport(ctx context.Context, n *node, index int, o *Options, results chan<- dialResult) {
	r := dialResult{index: index}
	r.conn, r.err = dial(ctx, n, o)
	select {
	case results <- r:
	case <-ctx.Done():
		r.discard()
	}
}

func (r dialResult) discard() {
	if r.conn != nil {
		go r.conn.close(ErrClosed)
	}
}

// summarize joins the failures of all nodes. A nil failure means that the node has not answered. The result is permanent if any
// failure is permanent, because a wrong password is still wrong when another node is merely down.
func summarize(ctx context.Context, nodes []*node, failures []error) error {
	isPermanent := false
	for i, err := range failures {
		if err == nil {
			err = errNoAnswer
			if ctx.Err() != nil {
				err = waitError(ctx, errNoAnswer)
			}
		}
		isPermanent = isPermanent || !IsTemporary(err)
		failures[i] = fmt.Errorf("connect to %s: %w", nodes[i].url, err)
	}
	return &classified{error: errors.Join(failures...), temporary: !isPermanent}
}

var errNoAnswer = temporary(errors.New("the node has not answered"))

func isLoginError(err error) bool {
	return errors.Is(err, ErrLoginRefused) || errors.Is(err, ErrLoginRequired)
}

// dial connects to one node and logs in. If the node lacks a quorum, dial returns both the connection and an error.
func dial(ctx context.Context, n *node, o *Options) (*connection, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, dialTimeout, timeoutError(dialTimeout))
	defer cancel()
	tcp, err := new(net.Dialer).DialContext(ctx, "tcp", n.address)
	if err != nil {
		return nil, temporary(err)
	}
	c := newConnection(n, tcp)
	stop := context.AfterFunc(ctx, func() { c.abort(context.Cause(ctx)) })
	if err = c.open(o); err == nil {
		err = c.checkHealth(ctx)
	}
	if !stop() {
		return nil, waitError(ctx, errNoAnswer)
	}
	refusal, isRefusal := errors.AsType[*Error](err)
	if err == nil || (isRefusal && refusal.lacksQuorum() && c.isOpen()) {
		return c, err
	}
	c.abort(err)
	if lost, ok := errors.AsType[*connectionLostError](err); ok {
		// A node refuses a connection by opening and then closing it. That looks like a lost connection, which always counts as
		// temporary. Return the error from the close frame instead, because the refusal may be permanent.
		if isRefusal {
			return nil, refusal
		}
		return nil, temporary(lost.cause)
	}
	return nil, err
}

// open runs the TLS handshake, the login and the exchange of open frames. To interrupt open, abort c.
func (c *connection) open(o *Options) error {
	n := c.node
	nc := c.tcp
	credentials := endpoint.Credentials{User: o.User, Password: o.Password, NoPlain: n.isExposed(), IsToken: o.Token != nil}
	if n.login != nil {
		credentials.User = n.login.Username()
		credentials.Password, _ = n.login.Password()
	}
	if n.useTLS {
		config := cmp.Or(o.TLS.Clone(), new(tls.Config))
		config.ServerName = cmp.Or(config.ServerName, n.host)
		credentials.External = hasCertificate(config)
		secured := tls.Client(nc, config)
		if err := secured.Handshake(); err != nil {
			return explainTLS(err)
		}
		nc = secured
	}
	if o.WrapConn != nil {
		if nc = o.WrapConn(nc); nc == nil {
			return errors.New("Options.WrapConn returned nil; return the connection or a wrapper of it")
		}
	}
	// go-amqp does not support SCRAM, so log in before handing the connection to go-amqp.
	nc, err := endpoint.Login(nc, n.host, credentials)
	if err != nil {
		return explainLogin(err, n, credentials)
	}
	c.socket = newSocket(nc, o.IdleTimeout, c.abort)
	frames := newFrameReader(c.socket, c)
	c.amqp, err = goamqp.NewConn(context.Background(), frames, &goamqp.ConnOptions{
		ContainerID:  o.Name,
		HostName:     n.host,
		IdleTimeout:  o.IdleTimeout, // makes the node send heartbeats
		MaxFrameSize: maxFrameSize,
		// Ask the node to reject published messages during an outage, instead of holding them until the outage ends. The client
		// resends by itself, and a rejection is an early signal to look for another node.
		Properties: map[string]any{"posthouse:outage": "reject"},
	})
	if err != nil {
		return temporary(err)
	}
	c.sessions = make(chan struct{}, int(frames.channelMax)+1)
	return nil
}

// explainTLS classifies an error of the TLS handshake, and adds the remedy.
func explainTLS(err error) error {
	switch {
	case isError[*tls.CertificateVerificationError](err):
		return permanent(fmt.Errorf("%w; trust the cluster's ca.crt, and use a host name that is in the node's certificate", err))
	case isError[tls.RecordHeaderError](err):
		return permanent(fmt.Errorf("%w; if this port has no TLS, begin the URL with amqp://", err))
	}
	return temporary(err)
}

// explainLogin classifies an error of endpoint.Login, and adds the remedy.
func explainLogin(err error, n *node, k endpoint.Credentials) error {
	noMechanism := errors.Is(err, endpoint.ErrNoMechanism)
	wasDisconnected := errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) || strings.HasSuffix(err.Error(), "EOF")
	switch {
	case k.IsToken && errors.Is(err, endpoint.ErrTemporary):
		return errTokenUnchecked
	case k.IsToken && errors.Is(err, endpoint.ErrAuthentication):
		return fmt.Errorf("%w: the node does not accept the token, which may have expired; the node's log says why", ErrLoginRefused)
	case errors.Is(err, endpoint.ErrTemporary):
		return temporary(errors.New("the node refuses logins for now: it does not know its users yet, or there were too many failed logins"))
	case noMechanism && k.User == "" && k.External:
		return fmt.Errorf("%w: the node does not accept the certificate; it must be signed by the node's amqp.tls.client-ca, "+
			"and amqp.tls.require may demand a password too", ErrLoginRefused)
	case noMechanism && k.User == "":
		return fmt.Errorf("%w; set a user and a password", ErrLoginRequired)
	case noMechanism && k.NoPlain:
		return fmt.Errorf("%w: the node does not offer SCRAM, and the password is not sent without TLS; "+
			"begin the URL with amqps://, or connect without a user if the node has none", ErrLoginRefused)
	case noMechanism:
		return fmt.Errorf("%w: the node accepts no passwords, probably because it has no users; connect without a user", ErrLoginRefused)
	case errors.Is(err, endpoint.ErrAuthentication) && k.User == "":
		return fmt.Errorf("%w: the node does not accept the certificate; its common name must be a user", ErrLoginRefused)
	case errors.Is(err, endpoint.ErrAuthentication):
		return fmt.Errorf("%w: the user %q does not exist, or has another password", ErrLoginRefused, k.User)
	case wasDisconnected && !n.useTLS:
		return temporary(fmt.Errorf("%w; if this is a TLS port, begin the URL with amqps://", err))
	}
	return temporary(err)
}
