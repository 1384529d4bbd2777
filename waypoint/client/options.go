package client

import (
	"cmp"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/url"
	"os"
	"strings"
	"time"
)

// Options configures a [Client]. The zero value connects without a login.
type Options struct {
	// User and Password log in, with SCRAM if the node offers it. A user in a URL takes precedence.
	User     string
	Password string

	// CAFile is a PEM file of the CAs to trust for amqps:// URLs, such as the ca.crt of `posthouse cluster init`. The
	// default is the system's CAs.
	CAFile string
	// TLS configures amqps:// connections further. If it has a certificate and there is no user, the certificate logs in.
	TLS *tls.Config

	// Name identifies the application in `posthouse connection ls`. It is also the producer name under which message IDs
	// are deduplicated. The default is random, so set it if IDs must be recognized after a restart of the application.
	Name string

	// Timeout bounds an operation whose context has no deadline, such as a publish while no node is reachable. Receiving
	// has no bound. The default is 30 seconds. Keep it below the deduplication window, which is 10 minutes by default.
	Timeout time.Duration
	// IdleTimeout is how long a node may be silent before the client leaves it. A healthy node sends heartbeats. The
	// default is 5 seconds, and the minimum 1 second.
	IdleTimeout time.Duration

	// Logger records failovers, and the errors of handlers. The default is slog.Default().
	Logger *slog.Logger
	// WrapConn, if set, is called with each new connection, and returns the one to use. It sees the bytes inside TLS,
	// including the login. It may be called concurrently.
	WrapConn func(net.Conn) net.Conn
}

const (
	defaultTimeout     = 30 * time.Second
	defaultIdleTimeout = 5 * time.Second
	minIdleTimeout     = time.Second // nodes ration faster heartbeats
)

// withDefaults validates the options, and returns a copy in which defaults are filled in and TLS includes CAFile.
func (o Options) withDefaults() (Options, error) {
	switch {
	case o.Timeout < 0:
		return o, fmt.Errorf("Options.Timeout is %v; use a positive duration, or 0 for the default", o.Timeout)
	case o.IdleTimeout != 0 && o.IdleTimeout < minIdleTimeout:
		return o, fmt.Errorf("Options.IdleTimeout is %v; use at least %v, or 0 for the default", o.IdleTimeout, minIdleTimeout)
	case o.Password != "" && o.User == "":
		return o, errors.New("Options.Password is set without Options.User; set both")
	}
	o.Name = cmp.Or(o.Name, rand.Text())
	o.Timeout = cmp.Or(o.Timeout, defaultTimeout)
	o.IdleTimeout = cmp.Or(o.IdleTimeout, defaultIdleTimeout)
	o.Logger = cmp.Or(o.Logger, slog.Default())
	o.TLS = o.TLS.Clone()
	if o.CAFile == "" {
		return o, nil
	}
	o.TLS = cmp.Or(o.TLS, new(tls.Config))
	if o.TLS.RootCAs != nil {
		return o, errors.New("Options.CAFile and Options.TLS.RootCAs are both set; use one of them")
	}
	pem, err := os.ReadFile(o.CAFile)
	if err != nil {
		return o, fmt.Errorf("read Options.CAFile: %w", err)
	}
	o.TLS.RootCAs = x509.NewCertPool()
	if !o.TLS.RootCAs.AppendCertsFromPEM(pem) {
		return o, fmt.Errorf("Options.CAFile %s has no PEM certificate; use the cluster's ca.crt", o.CAFile)
	}
	return o, nil
}

// node is one of the URLs that a client may connect to.
type node struct {
	url      string // without the user and the password
	host     string
	address  string // host and port
	useTLS   bool
	user     string
	password string
}

// parseNodes parses a comma-separated list of URLs. Its errors do not repeat a URL that may contain a password.
func parseNodes(urls string, o *Options) ([]*node, error) {
	if strings.TrimSpace(urls) == "" {
		return nil, errors.New("no URL was given; pass one such as amqp://127.0.0.1:5672")
	}
	var nodes []*node
	for i, text := range strings.Split(urls, ",") {
		n, err := parseNode(strings.TrimSpace(text), o)
		switch {
		case err == nil:
			nodes = append(nodes, n)
		case strings.Contains(urls, "@"):
			return nil, fmt.Errorf("URL number %d %w; percent-encode special characters in a password", i+1, err)
		default:
			return nil, fmt.Errorf("the URL %q %w", text, err)
		}
	}
	return nodes, nil
}

// parseNode parses one URL. Its error is a predicate, to follow the URL's name.
func parseNode(text string, o *Options) (*node, error) {
	defaultPorts := map[string]string{"amqp": "5672", "amqps": "5671"}
	u, err := url.Parse(text)
	if err != nil || defaultPorts[u.Scheme] == "" || u.Hostname() == "" {
		return nil, errors.New("must have the form amqp://HOST:PORT or amqps://HOST:PORT")
	}
	if strings.Trim(u.Path, "/") != "" || u.RawQuery != "" {
		return nil, errors.New("has a path or a query, which would have no effect; remove it")
	}
	n := &node{
		host:     u.Hostname(),
		address:  net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), defaultPorts[u.Scheme])),
		useTLS:   u.Scheme == "amqps",
		user:     o.User,
		password: o.Password,
	}
	n.url = u.Scheme + "://" + n.address
	if o.TLS != nil && !n.useTLS {
		return nil, errors.New("does not use TLS, but the options configure it; begin the URL with amqps://")
	}
	if u.User != nil {
		n.user = u.User.Username()
		n.password, _ = u.User.Password()
	}
	return n, nil
}

// isExposed reports whether other machines could read the connection to n.
func (n *node) isExposed() bool {
	isLoopback := n.host == "localhost" || net.ParseIP(n.host).IsLoopback()
	return !n.useTLS && !isLoopback
}
