package model

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// Broker describes an external AMQP 1.0 broker. A Broker contains secrets, so it must never be sent to a node outside the
// cluster.
type Broker struct {
	// ID is random and never changes. A bridge (one direction of a broker rule) derives a mark from the ID and adds the mark to
	// each message, to detect messages that come back from this broker.
	ID string `json:"id"`
	// Site is this cluster's name at the broker, if the broker is a hub: another Posthouse cluster, with which this cluster
	// exchanges messages through forwarding rules. The subscriptions that hold this cluster's messages at the hub are named after
	// Site by default, so a cluster that is reinstalled with the same Site resumes them.
	Site string `json:"site,omitempty"`
	// URLs are the amqp:// or amqps:// URLs of the broker's nodes. A bridge connects to one URL at a time.
	URLs []string `json:"urls"`
	// Hostname is sent in the open frame (AMQP 2.7.1). The default is the URL's host.
	Hostname string `json:"hostname,omitempty"`
	// User and Password are the credentials for SASL SCRAM or PLAIN. If both are empty, the SASL mechanism is EXTERNAL when
	// Certificate is set, and ANONYMOUS otherwise.
	User     string `json:"user,omitempty"`
	Password string `json:"password,omitempty"`
	// CA, Certificate and Key are in PEM format. If CA is empty, the broker's certificate is verified against the system's root
	// CAs.
	CA          string `json:"ca,omitempty"`
	Certificate string `json:"certificate,omitempty"`
	Key         string `json:"key,omitempty"`
}

var brokerName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$`)

func checkBrokerName(name string) error {
	if !brokerName.MatchString(name) {
		return fmt.Errorf("name: %.200q is invalid; use up to 64 letters, digits and . _ -", name)
	}
	return nil
}

// Check validates the broker and the given name. The returned error never contains a secret.
func (b *Broker) Check(name string) error {
	if err := checkBrokerName(name); err != nil {
		return err
	}
	if b.Site != "" && !brokerName.MatchString(b.Site) {
		return fmt.Errorf("site: %.200q is invalid; use up to 64 letters, digits and . _ -", b.Site)
	}
	if len(b.URLs) == 0 {
		return errors.New("urls: at least one is required, such as amqps://broker.example.com")
	}
	for _, u := range b.URLs {
		_, secure, err := ParseBrokerURL(u)
		if err != nil {
			return fmt.Errorf("urls: %w", err)
		}
		if !secure && b.CA+b.Certificate != "" {
			return fmt.Errorf("urls: %q does not use TLS, but the broker has a CA or a certificate; use amqps://", u)
		}
	}
	if (b.User == "") != (b.Password == "") {
		return errors.New("user and password: set both or neither")
	}
	_, err := b.TLS()
	return err
}

// ParseBrokerURL returns the host:port of a broker's URL, and whether the URL uses TLS. The default port is 5672 for amqp:// and
// 5671 for amqps://.
func ParseBrokerURL(s string) (address string, secure bool, err error) {
	if strings.Contains(s, "@") {
		return "", false, errors.New("a URL must not contain credentials; set the user and the password separately")
	}
	u, err := url.Parse(s)
	if err != nil || (u.Scheme != "amqp" && u.Scheme != "amqps") || u.Hostname() == "" || strings.Contains(s, ",") {
		return "", false, fmt.Errorf("%.200q is not one URL of the form amqp://HOST[:PORT] or amqps://HOST[:PORT]", s)
	}
	if strings.Trim(u.Path, "/")+u.RawQuery+u.Fragment != "" {
		return "", false, fmt.Errorf("%.200q has a path or a query; to select a virtual host, set the hostname instead", s)
	}
	port := u.Port()
	if secure = u.Scheme == "amqps"; secure {
		port = cmp.Or(port, "5671")
	}
	port = cmp.Or(port, "5672")
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 {
		return "", false, fmt.Errorf("%.200q has an invalid port; use 1 to 65535", s)
	}
	return net.JoinHostPort(u.Hostname(), port), secure, nil
}

// TLS returns a new TLS configuration for the broker's amqps:// URLs. ServerName is left unset.
func (b *Broker) TLS() (*tls.Config, error) {
	c := &tls.Config{MinVersion: tls.VersionTLS12}
	if b.CA != "" {
		if c.RootCAs = x509.NewCertPool(); !c.RootCAs.AppendCertsFromPEM([]byte(b.CA)) {
			return nil, errors.New("ca: contains no certificate in PEM format")
		}
		if strings.Contains(b.CA, "PRIVATE KEY") {
			return nil, errors.New("ca: contains a private key; pass only the CA's certificate")
		}
	}
	if b.Certificate+b.Key != "" {
		pair, err := tls.X509KeyPair([]byte(b.Certificate), []byte(b.Key))
		if err != nil {
			return nil, fmt.Errorf("certificate and key: need a matching pair in PEM format: %w", err)
		}
		c.Certificates = []tls.Certificate{pair}
	}
	return c, nil
}

// BridgeUser is the user who publishes the messages that a broker rule takes from a broker. The rule also connects to the local
// router as BridgeUser, unless the rule acts as the owner of a subscription. No real user can have this name, because user names
// cannot begin with $.
const BridgeUser = "$bridge"

// BrokerMode is the direction in which a BrokerRule moves messages.
type BrokerMode string

const (
	BrokerOut      BrokerMode = "out"      // from the address to the broker
	BrokerIn       BrokerMode = "in"       // from the broker to the address
	BrokerWaypoint BrokerMode = "waypoint" // from the address's publishers, through the broker, to the address's consumers
)

// Bounds and defaults of broker rules.
const (
	MaxBrokerRules         = 500
	DefaultBrokerPrefetch  = 100
	DefaultForwardPrefetch = 1000
	MaxBrokerPrefetch      = 10_000
)

// BrokerRule connects a Posthouse address to an address at a Broker. Routers receive the broker rules as part of the Policy.
type BrokerRule struct {
	Name             string     `json:"name" required:"true" doc:"The rule's name."`
	Broker           string     `json:"broker" required:"true" doc:"The broker's name."`
	Mode             BrokerMode `json:"mode" required:"true" enum:"out,in,waypoint" doc:"Which way messages move."`
	Address          string     `json:"address,omitempty" doc:"The address in Posthouse. With a subscription, that one's by default."`
	BrokerAddress    string     `json:"brokerAddress,omitempty" doc:"The address at the broker. The default is address."`
	BrokerCapability string     `json:"brokerCapability,omitempty" doc:"A terminus capability for the broker, such as queue or topic."`
	Prefetch         uint32     `json:"prefetch,omitempty" doc:"Unsettled messages in each direction: 100 by default, or 1,000 with forward."`
	Subscription     string     `json:"subscription,omitempty" doc:"With mode out: the durable subscription that feeds the rule."`
	Owner            string     `json:"owner,omitempty" doc:"The subscription's owner. Needed only if the name is ambiguous."`
	DiscardUnmatched bool       `json:"discardUnmatched,omitempty" doc:"With mode in: also take what no consumer would get."`
	Disabled         bool       `json:"disabled,omitempty" doc:"The rule does not connect. Its address behaves as if the broker were down."`

	// A forwarding rule connects two Posthouse clusters; see broker_forward.go.
	Forward            bool   `json:"forward,omitempty" doc:"The broker is a Posthouse hub. Messages keep their addresses."`
	Prefix             string `json:"prefix,omitempty" doc:"With forward: what precedes each address at the hub."`
	BrokerSubscription string `json:"brokerSubscription,omitempty" doc:"With forward and mode in: the backlog's name at the hub."`
	Limits             Limits `json:"limits,omitzero" doc:"With forward: the limits of the backlog that the rule creates."`

	// The cluster sets the fields below when the rule is added.
	Selector string `json:"selector,omitempty" readOnly:"true" doc:"The subscription's selector."`
	Shared   bool   `json:"shared,omitempty" readOnly:"true" doc:"The subscription is shared."`
	Queue    bool   `json:"queue,omitempty" readOnly:"true" doc:"With mode out: the address is a queue, which feeds the rule."`
}

// Stored reports whether a queue or a durable subscription feeds the rule.
func (r *BrokerRule) Stored() bool { return r.Queue || r.Subscription != "" }

// IsFedBy reports whether the rule sends the messages of the named subscription to the broker. For a queue, owner is QueueOwner
// and name is the queue's address.
func (r *BrokerRule) IsFedBy(owner, name string) bool {
	if owner == QueueOwner {
		return r.Queue && r.Address == name
	}
	return r.Subscription == name && r.Owner == owner
}

// Fills reports whether the rule brings messages from the broker to the subscriptions on address, which may be a pattern.
func (r *BrokerRule) Fills(address string) bool {
	if r.Forward {
		return r.Mode == BrokerIn && Overlap(address, r.Address)
	}
	return r.Mode == BrokerIn && Subscribes(address, r.Address)
}

// Direct reports whether messages go to the broker without being stored, so that publishers wait for the broker's outcome. The
// address of a direct rule gives each message to only one consumer: its Distribution is Balanced, unless the policy sets Closest.
func (r *BrokerRule) Direct() bool { return r.Mode != BrokerIn && !r.Stored() }

// Check validates the rule without regard to other rules. The caller must have filled in the defaults; see SetDefaults.
func (r *BrokerRule) Check() error {
	switch {
	case !slices.Contains([]BrokerMode{BrokerOut, BrokerIn, BrokerWaypoint}, r.Mode):
		return fmt.Errorf("mode: %.200q is not one of out, in and waypoint", r.Mode)
	case r.Mode != BrokerOut && r.Subscription != "":
		return fmt.Errorf("subscription: %.200q can feed only a rule with the mode out", r.Subscription)
	case r.Mode != BrokerIn && r.DiscardUnmatched:
		return errors.New("discardUnmatched: only a rule with the mode in can discard messages")
	case r.Subscription == "" && r.Owner != "":
		return fmt.Errorf("owner: %.200q selects a subscription, but the rule names none", r.Owner)
	case r.Address == "":
		return errors.New("address is required")
	case max(len(r.Address), len(r.BrokerAddress), len(r.BrokerCapability)) > maxPatternLen-len(waypointPrefix):
		return fmt.Errorf("an address or capability is too long; at most %d bytes are allowed", maxPatternLen-len(waypointPrefix))
	case IsList(r.Address) && (r.Subscription == "" || r.Forward):
		return fmt.Errorf("address: %.200q is a list; add one rule for each of its addresses", r.Address)
	case r.Subscription == "" && !r.Forward && IsPattern(r.Address):
		return fmt.Errorf("address: %q is a pattern; name one address, or feed an out rule from a subscription to the pattern", r.Address)
	case r.Subscription == "" && (strings.HasPrefix(r.Address, "$") || strings.HasPrefix(r.Address, "_temp/")):
		return fmt.Errorf("address: %q is reserved or temporary; choose another", r.Address)
	case r.BrokerAddress == "":
		return fmt.Errorf("brokerAddress is required, because %q is a pattern", r.Address)
	case strings.ContainsFunc(r.BrokerCapability, func(c rune) bool { return c <= ' ' || c > '~' }):
		return fmt.Errorf("brokerCapability: %q is not one ASCII word, such as queue or topic", r.BrokerCapability)
	case r.Prefetch < 1 || r.Prefetch > MaxBrokerPrefetch:
		return fmt.Errorf("prefetch: %d is out of range; use 1 to %d", r.Prefetch, MaxBrokerPrefetch)
	}
	return cmp.Or(checkBrokerName(r.Name), r.checkForward())
}

// conflict returns an error if r and an earlier rule cannot both be in force.
func (r *BrokerRule) conflict(earlier *BrokerRule) error {
	sameEnds := r.Address == earlier.Address && r.Broker == earlier.Broker && r.BrokerAddress == earlier.BrokerAddress
	switch {
	case r.Name == earlier.Name:
		return errors.New("the name is taken; remove that rule first, or choose another name")
	case r.Subscription != "" && r.Subscription == earlier.Subscription && r.Owner == earlier.Owner && !r.Shared:
		return fmt.Errorf("subscription %q already feeds the rule %q; only a shared subscription can feed several", r.Subscription, earlier.Name)
	case r.Subscription != "" && r.Subscription == earlier.Subscription && (r.Forward || earlier.Forward):
		// The two rules have different subscriptions with the same name. A forwarded message lists the subscriptions that must
		// skip it (Origin.ReverseBacklogs) by name only, without their owners, so the wrong subscription could skip the message.
		return fmt.Errorf("subscription: another one named %q feeds the rule %q; choose a different name", r.Subscription, earlier.Name)
	case r.Forward && earlier.Forward:
		return r.forwardConflict(earlier)
	case r.Subscription != "" || earlier.Subscription != "":
		// A rule that a subscription feeds cannot form a loop with another rule, because bridges mark a topic's messages, and
		// never send a message back to where it came from.
		return nil
	case sameEnds && r.Mode == earlier.Mode:
		return fmt.Errorf("the rule %q already does the same", earlier.Name)
	case sameEnds:
		return fmt.Errorf("it would form a loop with the rule %q; one rule with the mode waypoint moves messages both ways", earlier.Name)
	}
	return nil
}

// checkBrokerRules checks the broker rules against each other and against the address rules.
func (p *Policy) checkBrokerRules() error {
	if len(p.BrokerRules) > MaxBrokerRules {
		return fmt.Errorf("at most %d broker rules are allowed", MaxBrokerRules)
	}
	prepared := *p
	prepared.Prepare()
	for i := range p.BrokerRules {
		r := &p.BrokerRules[i]
		var err error
		for j := range i {
			err = cmp.Or(err, r.conflict(&p.BrokerRules[j]))
		}
		if r.Queue && !prepared.For(r.Address).AllowsQueue() {
			err = fmt.Errorf("the queue %q feeds it, and must remain a queue; remove the rule first", r.Address)
		}
		for _, rule := range p.Rules {
			if rule.Retains() && r.Direct() && Match(rule.Pattern, r.Address) {
				err = fmt.Errorf("%q is not stored, so the policy of %q cannot retain it; "+
					"feed an out rule from a queue or a subscription instead", r.Address, rule.Pattern)
			}
		}
		if err != nil {
			return fmt.Errorf("broker rule %q: %w", r.Name, err)
		}
	}
	return nil
}

// applyBrokerRules makes each address with a direct broker rule a balanced address, unless the address is already balanced or
// closest. It also builds the indexes for Brokered and ReverseBacklogs.
func (p *Policy) applyBrokerRules() {
	p.brokered = map[string]BrokerMode{}
	p.findReverseBacklogs()
	for i := range p.BrokerRules {
		r := &p.BrokerRules[i]
		if !r.Direct() {
			continue
		}
		if p.brokered[r.Address] != BrokerWaypoint {
			p.brokered[r.Address] = r.Mode
		}
		if rule := *p.For(r.Address); !rule.Distribution.Anycast() {
			rule.Type = ""
			rule.Distribution = Balanced
			p.tree.Set(r.Address, &rule)
		}
	}
}

// Brokered returns the mode of the direct broker rules for address, or "" if there are no such rules. If the address has both
// BrokerOut and BrokerWaypoint rules, the result is BrokerWaypoint. The policy must be prepared.
func (p *Policy) Brokered(address string) BrokerMode { return p.brokered[address] }

// waypointPrefix keeps messages from bypassing the broker of a BrokerWaypoint rule. With such a rule on "orders", publishers send
// to "orders", but routers register the consumers under the balanced address "$waypoint/orders". So a publisher's message cannot
// reach a consumer directly. Clients cannot name the second address, because it begins with '$'.
const waypointPrefix = "$waypoint/"

var waypointOutputRule = Rule{Distribution: Balanced}

// WaypointOutput returns the internal address under which routers register the consumers of an address with a BrokerWaypoint
// rule.
func WaypointOutput(address string) string { return waypointPrefix + address }

// CutWaypointOutput is the inverse of WaypointOutput. For any other address, it returns the address unchanged and false.
func CutWaypointOutput(address string) (string, bool) {
	return strings.CutPrefix(address, waypointPrefix)
}

// Bridge is one direction of a broker rule, with everything that a router needs to move the messages. A Bridge is immutable.
type Bridge struct {
	Rule      BrokerRule
	Direction BrokerMode // BrokerOut or BrokerIn
	Broker    *Broker    // nil if the rule's broker does not exist
	// ReverseBacklogs is set only for a forwarding rule. It names the subscriptions that forward in the opposite direction, which
	// must skip this bridge's messages; see Origin.ReverseBacklogs.
	ReverseBacklogs []string
}

// Directions returns the directions in which the rule moves messages.
func (r *BrokerRule) Directions() []BrokerMode {
	if r.Mode == BrokerWaypoint {
		return []BrokerMode{BrokerOut, BrokerIn}
	}
	return []BrokerMode{r.Mode}
}
