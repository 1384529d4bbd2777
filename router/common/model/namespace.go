package model

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
)

// SingleNamespace is the value of Rule.NamespaceDepth for "namespace-depth: 0", which puts all addresses in one namespace. The
// value cannot be zero, because zero means unset.
const SingleNamespace uint64 = math.MaxUint64

func namespaceDepthField(name string, number protowire.Number) Field {
	f := numberField(name, number, Count, func(r *Rule) *uint64 { return &r.NamespaceDepth })
	f.Get = func(r *Rule) string {
		if r.NamespaceDepth == SingleNamespace {
			return "0"
		}
		return Count.FormatLimit(r.NamespaceDepth)
	}
	f.Set = func(r *Rule, text string) error {
		depth, err := Count.Parse(text)
		if err == nil {
			r.NamespaceDepth = cmp.Or(depth, SingleNamespace)
		}
		return err
	}
	return f
}

// Namespace returns the leading segments of an address, which determine the address's shard. The setting namespace-depth gives
// the number of segments, and defaults to 1. For example, the namespace of "orders.eu.paid" is "orders" at depth 1, "orders.eu"
// at depth 2, and "" at depth 0. An address with fewer segments than the depth is its own namespace. Namespace does not allocate
// once Policy.Prepare has been called.
//
// The depth of "orders.eu.paid" comes from the rule "orders.#" or from the default rule, even if a more specific rule supplies
// the address's other settings. All addresses with the same first segment and separator thus have the same depth. So if
// Namespace(pattern) has no wildcard, all addresses that match the pattern share one namespace. A comma-separated list of
// addresses has the namespace of its first element, and CheckStoredPattern requires the other elements to agree.
func (p *Policy) Namespace(address string) string {
	address = firstElement(address)
	depth := p.namespaceDepth(address)
	if depth == 0 {
		return ""
	}
	tail := address
	for range depth {
		var sep byte
		if _, sep, tail = cutSegment(tail); sep == 0 {
			return address
		}
	}
	return address[:len(address)-len(tail)-1]
}

// CheckStoredPattern returns an error unless all addresses that match pattern are in one namespace. Messages can be stored only
// for such a pattern. The pattern may be a list.
func (p *Policy) CheckStoredPattern(pattern string) error {
	first := firstElement(pattern)
	for element := range Elements(pattern) {
		if err := p.checkStoredElement(element); err != nil {
			return err
		}
		if p.Namespace(element) != p.Namespace(first) {
			return fmt.Errorf("%q and %q are in different namespaces (%q and %q), which are stored separately; use one subscription "+
				"for each namespace, or put all addresses in one shard with namespace-depth: 0 in the policy's default",
				first, element, p.Namespace(first), p.Namespace(element))
		}
	}
	return nil
}

// checkStoredElement is CheckStoredPattern for a pattern that is not a list.
func (p *Policy) checkStoredElement(pattern string) error {
	if !IsPattern(p.Namespace(pattern)) {
		return nil
	}
	start := "its first segment"
	if depth := p.namespaceDepth(pattern); depth > 1 {
		start = fmt.Sprintf("its first %d segments (namespace-depth)", depth)
	}
	return fmt.Errorf("%q spans several namespaces, which are stored in different shards; write out %s, "+
		"or put all addresses in one shard with namespace-depth: 0 in the policy's default", pattern, start)
}

// namespaceDepth returns the number of segments in the namespace of an address.
func (p *Policy) namespaceDepth(address string) uint64 {
	if strings.HasPrefix(address, "$") {
		return 1
	}
	if p.Default.NamespaceDepth == SingleNamespace {
		return 0
	}
	var depth uint64
	if first, sep, _ := cutSegment(address); sep != 0 {
		if rule, ok := p.patterns().getSubtree(first, sep); ok {
			depth = rule.NamespaceDepth
		}
	}
	return cmp.Or(depth, p.Default.NamespaceDepth, 1)
}

// checkSingleNamespace refuses any rule that sets namespace-depth while the default is SingleNamespace. The rule's addresses
// would leave the single namespace, so a durable subscription to "#" would miss messages.
func (p *Policy) checkSingleNamespace() error {
	if p.Default.NamespaceDepth != SingleNamespace {
		return nil
	}
	for i := range p.Rules {
		if r := &p.Rules[i]; r.NamespaceDepth != 0 {
			return fmt.Errorf("%s: namespace-depth: %d conflicts with the default's 0, which puts all addresses in one shard; "+
				"remove one of the two", r.name(), r.NamespaceDepth)
		}
	}
	return nil
}

// validateNamespaceDepth allows namespace-depth only where the setting takes effect: in the default rule, and in rules whose
// pattern is one literal segment followed by '#', such as "orders.#".
func (r *Rule) validateNamespaceDepth() error {
	if r.NamespaceDepth == 0 || r.Pattern == "" {
		return nil
	}
	first, sep, tail := cutSegment(r.Pattern)
	switch {
	case r.NamespaceDepth == SingleNamespace:
		return errors.New("namespace-depth: 0 applies to all addresses; set it under default instead, with posthouse apply")
	case strings.HasPrefix(first, "$"):
		return fmt.Errorf("namespace-depth: %d cannot apply to addresses that begin with $; remove it",
			r.NamespaceDepth)
	case first == "*" || first == "#":
		return fmt.Errorf("namespace-depth: %d needs a pattern that begins with a literal segment; "+
			"set it under default instead", r.NamespaceDepth)
	case tail != "#":
		return fmt.Errorf("namespace-depth: %d must apply to all addresses that begin with %q; "+
			"move it to a rule with pattern: %q", r.NamespaceDepth, first, first+string(cmp.Or(sep, '.'))+"#")
	}
	return nil
}
