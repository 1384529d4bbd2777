package amqp

import (
	"fmt"
	"strings"
)

// CanonicalAddress strips one leading slash, because clients that take the address from a URL path send "/x" for "x".
// It is not idempotent: call it exactly once, where a client or an operator supplies the address.
func CanonicalAddress(address string) string { return strings.TrimPrefix(address, "/") }

// CutURL returns the path of an address such as amqps://host/orders, including the leading slash. Clients for Azure, such as
// uAMQP, send every address in that form. Any other address is returned unchanged.
func CutURL(address string) (path string, isURL bool) {
	if !strings.HasPrefix(address, "amqp://") && !strings.HasPrefix(address, "amqps://") {
		return address, false
	}
	_, afterScheme, _ := strings.Cut(address, "://")
	_, path, _ = strings.Cut(afterScheme, "/")
	return "/" + path, true
}

// foreignPrefixes are the prefixes with which RabbitMQ, ActiveMQ and Artemis mark an address as a queue or a topic.
var foreignPrefixes = [...]string{"/queues/", "/queue/", "/amq/queue/", "/topic/", "queue://", "topic://", "/queue://", "/topic://"}

// HasForeignWildcard reports whether the last segment of an address is '>', which ActiveMQ, NATS and Solace use instead of '#'.
func HasForeignWildcard(address string) bool {
	return address == ">" || strings.HasSuffix(address, ".>") || strings.HasSuffix(address, "/>")
}

// CheckPlainAddress returns an error if an operator has written an address or a pattern in another broker's spelling, such as
// /queues/orders. When a client uses that spelling, the router translates it to a different address, so a subscription or rule
// with the untranslated name would silently match nothing.
//
// "::" is allowed, although Artemis uses it to separate an address from a queue. RabbitMQ's clients can create a queue with "::"
// in the name, and operators must be able to manage that queue.
func CheckPlainAddress(address string) error {
	if path, isURL := CutURL(address); isURL {
		return fmt.Errorf("%.200q is a URL, which only clients may use; write %.200q", address, CanonicalAddress(path))
	}
	if HasForeignWildcard(address) {
		return fmt.Errorf("%.200q ends with another broker's wildcard; write %.200q", address, address[:len(address)-1]+"#")
	}
	for _, prefix := range foreignPrefixes {
		if name, ok := strings.CutPrefix(address, prefix); ok {
			return fmt.Errorf("%.200q is another broker's spelling, which only clients may use; write %.200q", address, name)
		}
	}
	return nil
}
