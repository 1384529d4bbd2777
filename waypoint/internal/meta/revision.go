package meta

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// When an operator edits a subscription's address or selector, clients may still attach with the old values, for example because
// the application is not updated yet, or was rolled back. So a subscription remembers its former addresses and selectors, and a
// link that asks for one of these attaches to the subscription as it is now.

// maxFormer bounds how many former addresses and selectors a subscription remembers, in total. An edit that would exceed the
// bound is refused. Evicting an old value is not an option, because a client that is offline now may still ask for that value.
const maxFormer = 1024

func hashText(text string) uint64 {
	sum := sha256.Sum256([]byte(text))
	return binary.BigEndian.Uint64(sum[:])
}

// copyRevision returns a copy of s.Revision that is not nil.
func (s *Subscription) copyRevision() *pb.MetaRevision {
	return proto.CloneOf(cmp.Or(s.Revision, new(pb.MetaRevision)))
}

// rebound returns a copy of s as it will be after the given rebind (an edit of the address or selector) has finished.
func (s *Subscription) rebound(to *pb.MetaBeginRebind) *Subscription {
	revision := s.copyRevision()
	revision.Version = to.Version
	next := *s
	next.Address = to.Address
	next.Selector = to.Selector
	next.Revision = revision
	next.Pending = nil
	if s.Identity.Bound {
		// s is a queue that a client has bound to exchanges, as in RabbitMQ, so its addresses are its bindings (bound.go). Former
		// bindings are not remembered, because consumers ask only for the queue's name, and bindings may change any number of
		// times.
		return &next
	}
	remember := func(hashes *[]uint64, text string) {
		if hash := hashText(text); !slices.Contains(*hashes, hash) {
			*hashes = append(*hashes, hash)
		}
	}
	remaining := next.addresses()
	for _, address := range s.addresses() {
		if !slices.Contains(remaining, address) {
			remember(&revision.FormerAddresses, address)
		}
	}
	if s.Selector != to.Selector {
		remember(&revision.FormerSelectors, s.Selector)
	}
	return &next
}

// interestAddresses returns the addresses whose publishes routers must store for s. During an edit these are the old and the new
// addresses, and an address that is in both is listed twice.
func (s *Subscription) interestAddresses() []string {
	if s.Pending == nil {
		return s.addresses()
	}
	return slices.AppendSeq(s.addresses(), model.Elements(s.Pending.Address))
}

// hasAddresses reports whether s has every address in list.
func (s *Subscription) hasAddresses(list string) bool {
	own := s.addresses()
	return model.EveryElement(list, func(address string) bool { return slices.Contains(own, address) })
}

// countFormer returns the number of former addresses and selectors in r, which may be nil.
func countFormer(r *pb.MetaRevision) int {
	return len(r.GetFormerAddresses()) + len(r.GetFormerSelectors())
}

// serves reports whether a link may attach to s with the requested address and selector.
func (s *Subscription) serves(in *pb.OpenRequest) bool {
	// KeepSelector is set for a link that names a subscription and has no filter. Such a link accepts any selector.
	selectorFits := in.KeepSelector || in.Selector == s.Selector || slices.Contains(s.Revision.GetFormerSelectors(), hashText(in.Selector))
	if isByName(in) {
		return selectorFits
	}
	if wasEdited := s.Revision.GetVersion() != 0; !wasEdited && !hasExplicitName(s.Identity) {
		// s takes its name from a link and was never edited, so the rules of JMS apply: the addresses must match exactly. A link
		// that asks for other addresses, even a subset, gets a new subscription that replaces s.
		return selectorFits && in.Address == s.Address
	}
	own := s.addresses()
	return selectorFits && model.EveryElement(in.Address, func(address string) bool {
		return slices.Contains(own, address) || slices.Contains(s.Revision.GetFormerAddresses(), hashText(address))
	})
}

// servesSharing reports whether a link may attach to s with the requested sharing and durability. If an operator has made an
// exclusive subscription shared (WasExclusive), links that still ask for an exclusive subscription may attach too.
func (s *Subscription) servesSharing(in *pb.OpenRequest) bool {
	link := in.Identity
	isSharingUnspecified := isByName(in) && !link.Shared
	sharingFits := link.Shared == s.Identity.Shared || s.Revision.GetWasExclusive() || isSharingUnspecified
	return sharingFits && link.Volatile == s.Identity.Volatile
}
