package meta

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// An application is deployed before or after an operator edits its subscription, and may be rolled back. So a subscription
// remembers its earlier definitions, and a link that asks for one of them attaches as if it had asked for the current one.

// maxFormer bounds the earlier definitions of a subscription. None is forgotten, because an absent client may still use it.
const maxFormer = 1024

func hashText(text string) uint64 {
	sum := sha256.Sum256([]byte(text))
	return binary.BigEndian.Uint64(sum[:])
}

// copyRevision returns a copy of s.Revision that is not nil.
func (s *Subscription) copyRevision() *pb.MetaRevision {
	return proto.CloneOf(cmp.Or(s.Revision, new(pb.MetaRevision)))
}

// rebound returns s as it is when the rebind has finished.
func (s *Subscription) rebound(to *pb.MetaBeginRebind) *Subscription {
	revision := s.copyRevision()
	revision.Version = to.Version
	next := *s
	next.Address = to.Address
	next.Selector = to.Selector
	next.Revision = revision
	next.Pending = nil
	for _, address := range append(s.addresses(), s.Address) {
		// A link that names its subscription may ask for only some of the addresses, so each removed one counts too.
		isNeeded := address == s.Address || (hasExplicitName(s.Identity) && !next.hasAddresses(address))
		former := &pb.MetaRevision_Former{Address: hashText(address), Selector: hashText(s.Selector)}
		isSame := func(f *pb.MetaRevision_Former) bool {
			return f.Address == former.Address && f.Selector == former.Selector
		}
		if isNeeded && !slices.ContainsFunc(revision.Former, isSame) {
			revision.Former = append(revision.Former, former)
		}
	}
	return &next
}

// interestAddresses returns the addresses in whose interests s counts. During an edit, one that stays is listed twice.
func (s *Subscription) interestAddresses() []string {
	if s.Pending == nil {
		return s.addresses()
	}
	return slices.AppendSeq(s.addresses(), model.Elements(s.Pending.Address))
}

// hasAddresses reports whether s has every element of a list.
func (s *Subscription) hasAddresses(list string) bool {
	own := s.addresses()
	return model.EveryElement(list, func(address string) bool { return slices.Contains(own, address) })
}

// serves reports whether a link may attach to s with the address and selector that it asks for.
func (s *Subscription) serves(in *pb.OpenRequest) bool {
	// KeepSelector is set for a link that names its subscription and has no filter. It accepts any selector.
	selectorFits := in.KeepSelector || in.Selector == s.Selector
	namesSubset := hasExplicitName(s.Identity) && model.EveryElement(in.Address, func(address string) bool {
		hash := hashText(address)
		hadIt := slices.ContainsFunc(s.Revision.GetFormer(), func(former *pb.MetaRevision_Former) bool { return former.Address == hash })
		return hadIt || s.hasAddresses(address)
	})
	switch {
	case selectorFits && (in.Address == s.Address || namesSubset):
		return true
	case s.Revision.GetVersion() == 0:
		return false
	case in.Reattach:
		// The client's link is still attached at its edge router, and no number of edits may end it (G16).
		return true
	}
	address := hashText(in.Address)
	selector := hashText(in.Selector)
	return slices.ContainsFunc(s.Revision.Former, func(former *pb.MetaRevision_Former) bool {
		return (namesSubset || former.Address == address) && (in.KeepSelector || former.Selector == selector)
	})
}

// servesSharing reports whether a link may attach to s with the sharing and durability that it asks for.
func (s *Subscription) servesSharing(link *pb.Identity) bool {
	sharingFits := link.Shared == s.Identity.Shared || s.Revision.GetWasExclusive()
	return sharingFits && link.Volatile == s.Identity.Volatile
}
