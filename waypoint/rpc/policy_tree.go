package rpc

// The patterns of a policy are a tree of their segments. A look-up tries at each segment the word itself, then '*', then '#', and goes
// back where one leads nowhere: so what it finds first matches less than whatever else matches, if one does (see Ties).

// branch is what a pattern may go on with: at its beginning, or behind a separator.
type branch struct {
	words map[string]*segment
	any   *segment       // '*'
	rest  *AddressPolicy // '#'
}

// segment is a segment of patterns. Some end with it, others go on behind a '/' or a '.'.
type segment struct {
	end    *AddressPolicy
	behind [2]branch // see separators
}

const separators = "/."

func newTree(rules []AddressPolicy) *branch {
	t := new(branch)
	for i := range rules {
		t.add(rules[i].Pattern, &rules[i])
	}
	return t
}

func (b *branch) add(pattern string, rule *AddressPolicy) {
	if pattern == "#" {
		if b.rest == nil {
			b.rest = rule
		}
		return
	}
	word, sep, rest := cutSegment(pattern)
	s := b.words[word]
	if word == "*" {
		s = b.any
	}
	if s == nil {
		s = new(segment)
		switch {
		case word == "*":
			b.any = s
		case b.words == nil:
			b.words = map[string]*segment{word: s}
		default:
			b.words[word] = s
		}
	}
	switch {
	case sep != 0:
		s.after(sep).add(rest, rule)
	case s.end == nil:
		s.end = rule
	}
}

func (s *segment) after(sep byte) *branch {
	if sep == separators[0] {
		return &s.behind[0]
	}
	return &s.behind[1]
}

// find finds the rule for what is left of an address; nil: there is none on this branch.
func (b *branch) find(address string) *AddressPolicy {
	if b.words != nil || b.any != nil {
		word, sep, rest := cutSegment(address)
		if s := b.words[word]; s != nil {
			if rule := s.find(sep, rest); rule != nil {
				return rule
			}
		}
		if b.any != nil {
			if rule := b.any.find(sep, rest); rule != nil {
				return rule
			}
		}
	}
	return b.rest
}

func (s *segment) find(sep byte, rest string) *AddressPolicy {
	switch {
	case sep != 0:
		return s.after(sep).find(rest)
	case s.end != nil:
		return s.end
	case s.behind[0].rest != nil:
		return s.behind[0].rest // "a/#" matches "a", too
	}
	return s.behind[1].rest
}
