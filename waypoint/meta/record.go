package meta

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// Each record begins with its version and a set of features: a bit that is not known means that the record says something
// that this program would lose.
const recordVersion = 1

// Features of a subscription: what follows its gaps, in this order.
const (
	featureHeard    = 1   // Heard
	featureLimits   = 2   // the limits that came after the others, of OperatorLimits, ClientLimits and Limits
	featureAway     = 4   // Away
	featureDeletion = 16  // Deletion
	featureRetiring = 32  // nothing: Retiring is set
	featureKept     = 64  // nothing: it is a kept address
	featureSelector = 128 // Selector
)

// captureKept of a capture: Kept and KeptSince follow.
const captureKept = 1

var (
	errVersion = errors.New("written by a newer version")
	errState   = errors.New("there is no such state")
	errUnkept  = errors.New("said to be kept, but by no subscription")
)

func appendVersion(b []byte) []byte { return append(b, recordVersion, 0) }

func openRecord(b []byte) Fields {
	f, _ := openFeatures(b, 0)
	return f
}

// openFeatures is openRecord of a record that may have some features.
func openFeatures(b []byte, known uint64) (f Fields, features uint64) {
	f = ReadFields(b)
	if v := f.Byte(); f.Err() == nil && v != recordVersion {
		f.Fail(fmt.Errorf("%w (%d, known is %d)", errVersion, v, recordVersion))
	}
	if features = f.Uint(); features&^known != 0 {
		f.Fail(fmt.Errorf("%w (features %#x)", errVersion, features))
	}
	return f, features
}

func appendUint(b []byte, v uint64) []byte { return binary.AppendUvarint(b, v) }
func appendInt(b []byte, v int64) []byte   { return binary.AppendVarint(b, v) }

func appendBool(b []byte, v bool) []byte {
	if v {
		return append(b, 1)
	}
	return append(b, 0)
}

func appendIdentity(b []byte, i rpc.Identity) []byte {
	b = AppendText(b, i.Owner)
	b = AppendText(b, i.Name)
	b = AppendText(b, i.ContainerId)
	return AppendText(b, i.LinkName)
}

func readIdentity(f *Fields) rpc.Identity {
	return rpc.Identity{Owner: f.Text(), Name: f.Text(), ContainerId: f.Text(), LinkName: f.Text()}
}

func appendLimits(b []byte, l model.Limits) []byte {
	b = appendUint(b, l.MaxMessages)
	b = appendUint(b, l.MaxBytes)
	b = appendUint(b, l.MaxAgeMS)
	b = appendUint(b, l.MaxInFlight)
	return append(b, byte(l.Overflow))
}

func readLimits(f *Fields) model.Limits {
	return model.Limits{MaxMessages: f.Uint(), MaxBytes: f.Uint(), MaxAgeMS: f.Uint(), MaxInFlight: f.Uint(), Overflow: model.Overflow(f.Byte())}
}

// hasLater says whether one of some limits has anything of what came after the others.
func hasLater(list ...model.Limits) bool {
	return slices.ContainsFunc(list, func(l model.Limits) bool { return l.MaxDeliveries|l.AckTimeoutMS|l.ExpiresAfterMS != 0 })
}

func appendLater(b []byte, list ...model.Limits) []byte {
	for _, l := range list {
		b = appendUint(appendUint(appendUint(b, l.MaxDeliveries), l.AckTimeoutMS), l.ExpiresAfterMS)
	}
	return b
}

func readLater(f *Fields, list ...*model.Limits) {
	for _, l := range list {
		l.MaxDeliveries, l.AckTimeoutMS, l.ExpiresAfterMS = f.Uint(), f.Uint(), f.Uint()
	}
}

func appendTerminus(b []byte, t rpc.Terminus) []byte {
	b = appendUint(b, uint64(t.Durable))
	b = AppendText(b, t.ExpiryPolicy)
	b = appendUint(b, uint64(t.Timeout))
	b = appendUint(b, uint64(len(t.Capabilities)))
	for _, c := range t.Capabilities {
		b = AppendText(b, c)
	}
	return b
}

func readTerminus(f *Fields) rpc.Terminus {
	t := rpc.Terminus{Durable: f.Uint32(), ExpiryPolicy: f.Text(), Timeout: f.Uint32()}
	for n := f.Count(1); n > 0 && f.Err() == nil; n-- {
		t.Capabilities = append(t.Capabilities, f.Text())
	}
	return t
}

func appendHolder(b []byte, h routerID) []byte {
	return appendUint(AppendText(b, h.Router), h.Incarnation)
}

func readHolder(f *Fields) routerID { return routerID{Router: f.Text(), Incarnation: f.Uint()} }

func (s *Subscription) append(b []byte) []byte {
	features := uint64(0)
	if s.AckedLoss != (rpc.PartitionLoss{}) {
		features |= featureHeard
	}
	if hasLater(s.OperatorLimits, s.ClientLimits, s.Limits) {
		features |= featureLimits
	}
	if s.FirstDetachedAt != 0 {
		features |= featureAway
	}
	if s.Identity.Queue {
		features |= featureKept
	}
	if s.Retiring {
		features |= featureRetiring
	}
	if s.Deletion != (deletion{}) {
		features |= featureDeletion
	}
	if s.Selector != "" {
		features |= featureSelector
	}
	b = appendUint(append(b, recordVersion), features)
	b = appendUint(b, s.ID)
	b = appendIdentity(b, s.Identity)
	b = AppendText(b, s.Address)
	b = appendTerminus(b, s.Terminus)
	b = appendLimits(b, s.OperatorLimits)
	b = appendLimits(b, s.ClientLimits)
	b = appendLimits(b, s.Limits)
	b = appendUint(b, s.LimitsVersion)
	b = appendUint(b, s.ShardLimitsVersion)
	b = append(b, byte(s.State))
	b = appendBool(b, s.HasInterest)
	b = appendUint(b, s.Epoch)
	b = appendUint(b, s.ActivatedIndex)
	b = appendUint(b, s.Gen)
	b = appendHolder(b, s.LinkRouter)
	b = appendInt(b, s.DetachedAt)
	b = append(b, byte(s.DetachEvent))
	b = appendInt(b, s.CreatedAt)
	b = AppendText(b, s.CreatedBy)
	b = appendUint(b, s.Replaces)
	b = AppendText(b, s.Reason)
	b = appendUint(b, uint64(len(s.Losses)))
	for _, g := range s.Losses {
		b = appendHolder(b, g.routerID)
		b = appendBool(b, g.Known)
		b = appendUint(b, g.AtMost)
	}
	if features&featureHeard != 0 {
		b = appendUint(appendUint(b, s.AckedLoss.AtMost), s.AckedLoss.Unknown)
	}
	if features&featureLimits != 0 {
		b = appendLater(b, s.OperatorLimits, s.ClientLimits, s.Limits)
	}
	if features&featureAway != 0 {
		b = appendInt(b, s.FirstDetachedAt)
	}
	if features&featureDeletion != 0 {
		b = appendInt(appendInt(b, s.Deletion.At), s.Deletion.Until)
	}
	if features&featureSelector != 0 {
		b = AppendText(b, s.Selector)
	}
	return b
}

func parseSubscription(b []byte) (*Subscription, error) {
	f, features := openFeatures(b, featureHeard|featureLimits|featureAway|featureDeletion|featureRetiring|featureKept|featureSelector)
	s := &Subscription{ID: f.Uint(), Identity: readIdentity(&f), Address: f.Text(), Terminus: readTerminus(&f)}
	s.OperatorLimits, s.ClientLimits, s.Limits = readLimits(&f), readLimits(&f), readLimits(&f)
	s.LimitsVersion, s.ShardLimitsVersion = f.Uint(), f.Uint()
	if s.State = State(f.Byte()); f.Err() == nil && (s.State < Creating || s.State > Deleted) {
		f.Fail(errState)
	}
	s.HasInterest, s.Epoch, s.ActivatedIndex = f.Byte() != 0, f.Uint(), f.Uint()
	s.Gen, s.LinkRouter = f.Uint(), readHolder(&f)
	s.DetachedAt, s.DetachEvent = f.Int(), detachEvent(f.Byte())
	s.CreatedAt, s.CreatedBy, s.Replaces, s.Reason = f.Int(), f.Text(), f.Uint(), f.Text()
	for n := f.Count(4); n > 0 && f.Err() == nil; n-- {
		s.Losses = append(s.Losses, routerLoss{routerID: readHolder(&f), Known: f.Byte() != 0, AtMost: f.Uint()})
	}
	if features&featureHeard != 0 {
		s.AckedLoss = rpc.PartitionLoss{AtMost: f.Uint(), Unknown: f.Uint()}
	}
	if features&featureLimits != 0 {
		readLater(&f, &s.OperatorLimits, &s.ClientLimits, &s.Limits)
	}
	if features&featureAway != 0 {
		s.FirstDetachedAt = f.Int()
	}
	s.Identity.Queue = features&featureKept != 0
	s.Retiring = features&featureRetiring != 0
	if features&featureDeletion != 0 {
		s.Deletion = deletion{At: f.Int(), Until: f.Int()}
	}
	if features&featureSelector != 0 {
		s.Selector = f.Text()
	}
	return s, f.Done()
}

func (r *Router) append(b []byte) []byte {
	b = appendVersion(b)
	b = appendUint(b, r.Registered)
	b = appendUint(b, r.Lost)
	b = appendInt(b, r.Seen)
	b = appendUint(b, r.Periods)
	return appendUint(b, r.Messages)
}

func parseRouter(name string, boot uint64, b []byte) (*Router, error) {
	f := openRecord(b)
	r := &Router{Name: name, Boot: boot, Registered: f.Uint(), Lost: f.Uint(), Seen: f.Int(), Periods: f.Uint(), Messages: f.Uint()}
	return r, f.Done()
}

func (c *Capture) append(b []byte) []byte {
	b = appendBool(append(b, recordVersion), c.Kept > 0) // captureKept
	b = appendUint(appendUint(b, c.Count), c.Appeared)
	if c.Kept > 0 {
		b = appendUint(appendUint(b, c.Kept), c.KeptSince)
	}
	return b
}

func parseCapture(address string, b []byte) (*Capture, error) {
	f, features := openFeatures(b, captureKept)
	c := &Capture{Address: address, Count: f.Uint(), Appeared: f.Uint()}
	if features&captureKept != 0 {
		if c.Kept, c.KeptSince = f.Uint(), f.Uint(); f.Err() == nil && c.Kept == 0 {
			f.Fail(errUnkept)
		}
	}
	return c, f.Done()
}

// header is what there is one of.
type header struct {
	seeded   bool
	epoch    uint64 // index of the last entry that changed captures or policy
	isolated uint64 // messages that routers have reported to have let through while they were cut off, ever
	reports  uint64 // how many such reports there were
}

func (h *header) append(b []byte) []byte {
	b = appendVersion(b)
	b = appendBool(b, h.seeded)
	b = appendUint(b, h.epoch)
	b = appendUint(b, h.isolated)
	return appendUint(b, h.reports)
}

func parseHeader(b []byte) (header, error) {
	f := openRecord(b)
	h := header{seeded: f.Byte() != 0, epoch: f.Uint(), isolated: f.Uint(), reports: f.Uint()}
	return h, f.Done()
}

// Slots says which shard has which slot of the addresses.
type Slots [rpc.Slots]uint32

func (s *Slots) append(b []byte) []byte {
	b = appendVersion(b)
	for _, shard := range s {
		b = appendUint(b, uint64(shard))
	}
	return b
}

func parseSlots(b []byte) (Slots, error) {
	var s Slots
	f := openRecord(b)
	for i := range s {
		s[i] = f.Uint32()
	}
	return s, f.Done()
}

func appendPolicy(b, policy []byte) []byte { return append(appendVersion(b), policy...) }

func parsePolicy(b []byte) ([]byte, error) {
	f := openRecord(b)
	return append([]byte(nil), f.Rest()...), f.Err()
}
