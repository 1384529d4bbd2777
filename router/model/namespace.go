package model

import (
	"cmp"
	"fmt"
	"strings"
)

// Namespace returns the leading segments of an address that choose its shard: the first one, or as many as
// namespace-depth says. A shorter address is its own namespace. Namespace does not allocate once the policy is
// prepared.
//
// The depth depends only on the address's first segment and the separator after it, whichever rule supplies its
// other fields. So all addresses that match a pattern share one namespace if Namespace(pattern) has no wildcard.
func (p *Policy) Namespace(address string) string {
	tail := address
	for range p.namespaceDepth(address) {
		var sep byte
		if _, sep, tail = cutSegment(tail); sep == 0 {
			return address
		}
	}
	return address[:len(address)-len(tail)-1]
}

// CheckStoredPattern returns an error unless the addresses that a pattern matches are all in one namespace, which a pattern
// needs in order to be stored.
func (p *Policy) CheckStoredPattern(pattern string) error {
	if !IsPattern(p.Namespace(pattern)) {
		return nil
	}
	start := "its first segment"
	if depth := p.namespaceDepth(pattern); depth > 1 {
		start = fmt.Sprintf("its first %d segments (namespace-depth)", depth)
	}
	return fmt.Errorf("%q spans several namespaces, which are stored in different shards; write out %s", pattern, start)
}

// namespaceDepth returns the number of segments in the namespace of an address. It is at least 1.
func (p *Policy) namespaceDepth(address string) uint64 {
	if strings.HasPrefix(address, "$") {
		return 1
	}
	var depth uint64
	if first, sep, _ := cutSegment(address); sep != 0 {
		if rule, ok := p.patterns().getSubtree(first, sep); ok {
			depth = rule.NamespaceDepth
		}
	}
	return cmp.Or(depth, p.Default.NamespaceDepth, 1)
}

// validateNamespaceDepth allows namespace-depth only in the default rule and in the rules that namespaceDepth consults.
func (r *Rule) validateNamespaceDepth() error {
	if r.NamespaceDepth == 0 || r.Pattern == "" {
		return nil
	}
	first, sep, tail := cutSegment(r.Pattern)
	switch {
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
