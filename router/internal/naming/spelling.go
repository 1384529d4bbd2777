package naming

import (
	"cmp"
	"fmt"
	"net/url"
	"strings"
	"unicode/utf8"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
)

// Applications that were written for RabbitMQ, ActiveMQ or Artemis encode in the address which kind of destination they expect,
// as in /queues/jobs or queue://jobs. Taken literally, each such address would be a separate topic that silently accepts and
// discards messages. So Posthouse either gives an address the same meaning as those brokers do, or refuses the address.

// ClientAddress is the meaning of an address that a client has supplied.
type ClientAddress struct {
	// Name is the canonical address. The caller must still validate Name with CheckAddress, and must not parse Name again.
	Name string
	// Type says whether the spelling (the address as the client wrote it) asks for a queue or a topic. Unless Type is
	// store.AnyType, it overrides a type that is requested through capabilities or annotations.
	Type store.AddressType
	// Subscription names a shared durable subscription on Name. It is empty for most addresses.
	Subscription string
	// HasComma is true if the name was spelled with a comma. Unless the name is a queue's, the caller must return ErrComma.
	HasComma bool
	// IsExchange is true if the spelling began with ExchangesPath.
	IsExchange bool
}

// rabbitPrefixes are the prefixes of RabbitMQ's address formats v2 and v1. As in RabbitMQ, the leading slash is required, so that
// addresses such as "queue/a" remain available.
var rabbitPrefixes = [...]struct {
	text    string
	expects store.AddressType
}{
	{"/queues/", store.QueueType},
	{"/queue/", store.QueueType},
	{"/amq/queue/", store.QueueType},
	{"/topic/", store.TopicType},
}

// ParseAddress returns the meaning of a link's target address, or of the "to" field of a message sent on an anonymous link. It
// does not allocate for a plain address.
func ParseAddress(spelling string) (ClientAddress, *amqp.Error) {
	a, err := parseSpelling(spelling)
	if err != nil || !model.IsList(a.Name) {
		return a, err
	}
	if a.Type == store.TopicType || model.AnyElement(a.Name, impliesList) {
		return ClientAddress{}, ErrComma(spelling)
	}
	a.Name = model.QueueAddress(a.Name)
	a.HasComma = true
	return a, nil
}

// parseSpelling is ParseAddress without regard to commas.
func parseSpelling(spelling string) (ClientAddress, *amqp.Error) {
	spelling, _ = amqp.CutURL(spelling)
	if hint := unsupportedAddress(spelling); hint != "" {
		return ClientAddress{}, amqp.Errorf(amqp.ErrCondNotFound, "address %.200q is not supported: %s", spelling, hint)
	}
	if rest, ok := strings.CutPrefix(spelling, ExchangesPath); ok {
		return parseExchange(spelling, rest)
	}
	for _, prefix := range rabbitPrefixes {
		if encoded, ok := strings.CutPrefix(spelling, prefix.text); ok {
			name, err := Unescape(encoded)
			if err != nil {
				return ClientAddress{}, err
			}
			if name == "" {
				return ClientAddress{}, errSpelling(spelling, "has no name after its prefix")
			}
			return ClientAddress{Name: name, Type: prefix.expects}, nil
		}
	}
	return parseActiveMQ(spelling)
}

// ExchangesPath is the prefix of RabbitMQ's exchange addresses.
const ExchangesPath = "/exchanges/"

// parseExchange parses NAME[/KEY], the rest of an address after ExchangesPath.
func parseExchange(spelling, rest string) (ClientAddress, *amqp.Error) {
	encodedName, encodedKey, _ := strings.Cut(rest, "/")
	name, nameErr := Unescape(encodedName)
	key, keyErr := Unescape(encodedKey)
	if err := cmp.Or(nameErr, keyErr); err != nil {
		return ClientAddress{}, err
	}
	if name == "" || name == "amq.default" {
		return ClientAddress{}, errSpelling(spelling, "names the default exchange; use /queues/NAME")
	}
	return ClientAddress{Name: model.ExchangeAddress(name, key), Type: store.TopicType, IsExchange: true}, nil
}

// Unescape decodes a percent-encoded part of an address.
func Unescape(encoded string) (string, *amqp.Error) {
	text, err := url.PathUnescape(encoded)
	if err != nil || !utf8.ValidString(text) {
		return "", amqp.Errorf(amqp.ErrCondInvalidField, "%.200q in the address is not percent-encoded UTF-8; write %% as %%25", encoded)
	}
	return text, nil
}

// parseActiveMQ parses [queue://|topic://]ADDRESS[::QUEUE], which includes every plain address.
func parseActiveMQ(spelling string) (ClientAddress, *amqp.Error) {
	a := ClientAddress{Name: amqp.CanonicalAddress(spelling)}
	if name, ok := strings.CutPrefix(a.Name, "queue://"); ok {
		a = ClientAddress{Name: name, Type: store.QueueType}
	} else if name, ok := strings.CutPrefix(a.Name, "topic://"); ok {
		a = ClientAddress{Name: name, Type: store.TopicType}
	}
	if problem := foreignSyntax(a); problem != "" {
		return ClientAddress{}, errSpelling(spelling, problem)
	}
	address, queue, qualified := strings.Cut(a.Name, "::")
	switch {
	case address == "" && spelling != "":
		return ClientAddress{}, errSpelling(spelling, "has no name")
	case !qualified:
		return a, nil
	case queue == "":
		return ClientAddress{}, errSpelling(spelling, "has no subscription name after ::")
	case queue == address && a.Type != store.TopicType:
		// In Artemis, an ordinary queue has the same name as its address.
		return ClientAddress{Name: address, Type: store.QueueType}, nil
	}
	// Any other Artemis queue corresponds to a subscription on a topic.
	return ClientAddress{Name: address, Type: store.TopicType, Subscription: queue}, nil
}

// foreignSyntax describes the problem if a name has a special meaning in ActiveMQ or Solace, and otherwise returns "". The check
// also applies to names without queue:// or topic://, because JMS clients give the type as a capability.
func foreignSyntax(a ClientAddress) (problem string) {
	name, options, hasOptions := strings.Cut(a.Name, "?")
	// ActiveMQ's options follow a question mark. But an address without queue:// or topic:// may contain a question mark, so such
	// an address is refused only if "consumer." follows.
	if hasOptions && (a.Type != store.AnyType || strings.HasPrefix(options, "consumer.")) {
		return fmt.Sprintf("has ActiveMQ's destination options; write %.200q, and use the limit max-active-consumers for an exclusive "+
			"consumer, link credit for prefetch, and the link property posthouse:start for a retroactive consumer", name)
	}
	if amqp.HasForeignWildcard(name) {
		return fmt.Sprintf("ends with the wildcard > of ActiveMQ and Solace; write # instead, as in %.200q", name[:len(name)-1]+"#")
	}
	if rest, ok := strings.CutPrefix(name, "Consumer."); ok {
		if consumer, topic, _ := strings.Cut(rest, "."); strings.HasPrefix(topic, "VirtualTopic.") {
			return fmt.Sprintf("is a queue of an ActiveMQ virtual topic; receive from the shared subscription %.200q", topic+"::"+consumer)
		}
	}
	return ""
}

// unsupportedAddress returns a hint if an address stands for a feature of another broker, and otherwise "".
func unsupportedAddress(spelling string) (hint string) {
	under := func(path string) bool {
		rest, ok := strings.CutPrefix(spelling, path)
		return ok && (rest == "" || rest[0] == '/')
	}
	name := amqp.CanonicalAddress(spelling)
	switch {
	case spelling == "/exchanges", under("/exchange"):
		return "publish to /exchanges/NAME/KEY, and receive from a queue that is bound to the exchange"
	case spelling == "/queue":
		return "the subject does not choose a queue; use /queues/NAME"
	case strings.HasPrefix(spelling, "/queues/amq.rabbitmq.reply-to"), strings.HasPrefix(name, "temp-queue://"),
		strings.HasPrefix(name, "temp-topic://"):
		return "attach a receiver with a dynamic source, and use the address that it gets"
	case spelling == "/management":
		return "attach a sender and a receiver with the same name to exactly /management"
	case name == "$management", name == "activemq.management":
		return "only RabbitMQ's /management is served; a queue is created on first use, and the posthouse command or the admin API " +
			"does the rest"
	case name == "$cbs":
		return "there is no claims-based security; log in with SASL PLAIN, SCRAM or EXTERNAL"
	}
	return ""
}

// CheckTarget returns an error if the address names a subscription, to which clients cannot publish.
func (a ClientAddress) CheckTarget() *amqp.Error {
	if a.Subscription == "" {
		return nil
	}
	return amqp.Errorf(amqp.ErrCondNotAllowed, "cannot publish to the subscription %.200q alone; publish to %.200q, whose "+
		"subscriptions each get a copy", a.Subscription, a.Name)
}

func errSpelling(spelling, problem string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondInvalidField, "address %.200q %s", spelling, problem)
}
