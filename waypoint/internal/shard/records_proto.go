package shard

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// This file converts between the shard's in-memory state and the protobuf records in which that state is stored.

// appendProto appends the encoding of m. The encoding is deterministic because shard.proto has no map fields.
func appendProto(b []byte, m proto.Message) []byte {
	b, err := proto.MarshalOptions{}.MarshalAppend(b, m)
	if err != nil {
		// Encoding fails only on invalid UTF-8 in a string field, and every string here is valid. A string field holds either a
		// constant, or the name of a router or subscription. Such a name arrived in a protobuf string, whose UTF-8 was checked
		// during decoding. That is true even of a call that a node makes to itself, because package rpc encodes those calls too.
		panic(fmt.Sprintf("shard: encode %T: %v", m, err))
	}
	return b
}

// unmarshalRecord decodes a protobuf record. The error wraps pb.ErrNewer or storage.ErrCorrupt.
func unmarshalRecord(b []byte, m pb.Versioned) error { return recordError(pb.Unmarshal(b, m)) }

func (p Position) proto() *pb.ShardPosition {
	return &pb.ShardPosition{Seq: p.Seq, Messages: p.Totals.Messages, Bytes: p.Totals.Bytes}
}

func positionFromProto(p *pb.ShardPosition) Position {
	return Position{Seq: p.GetSeq(), Totals: Totals{Messages: p.GetMessages(), Bytes: p.GetBytes()}}
}

func (s SubscriptionStatus) proto() *pb.ShardStatus {
	return &pb.ShardStatus{Paused: s.Paused, PausedAt: s.PausedAt, Removed: s.Removed, Version: s.Version,
		AtLimit: s.AtLimit, AtMaxAge: s.AtMaxAge, Fence: s.Fence, DiskLimit: s.DiskLimit}
}

func statusFromProto(s *pb.ShardStatus) SubscriptionStatus {
	return SubscriptionStatus{Paused: s.GetPaused(), PausedAt: s.GetPausedAt(), Removed: s.GetRemoved(),
		Version: s.GetVersion(), AtLimit: s.GetAtLimit(), AtMaxAge: s.GetAtMaxAge(), Fence: s.GetFence(), DiskLimit: s.GetDiskLimit()}
}

func (p partsRef) record() *pb.ShardPartsRecord {
	return &pb.ShardPartsRecord{MinVersion: pb.BaseVersion, Id: p.id, Bytes: p.size}
}

func (t *feed) record() *pb.ShardFeedRecord {
	r := &pb.ShardFeedRecord{MinVersion: pb.BaseVersion, Address: []byte(t.view.Address), Selector: []byte(t.view.Selector),
		Trimmed: t.trimmed.proto(), BrokenThrough: t.brokenThrough, Sub: t.view.Sub, FirstAddress: []byte(t.view.FirstAddress),
		AllAddresses: []byte(t.view.AllAddresses), Since: t.view.Since}
	if t.view.Sub != 0 {
		r.EarlierEnd = t.earlierEnd.proto()
	}
	if t.keys.id != t.id {
		r.KeySet = t.keys.id
		r.MinVersion = storage.ForkInheritanceLevel
	}
	if f := t.fork; f != nil {
		r.Fork = &pb.ShardFeedRecord_Fork{Sub: f.sub, Id: f.id, Begin: f.begin.proto(), Through: f.through}
	}
	if t.prependedAt != (Position{}) {
		r.PrependedAt = t.prependedAt.proto()
	}
	return r
}

func (c *cursor) record() *pb.ShardCursorRecord {
	r := &pb.ShardCursorRecord{MinVersion: pb.BaseVersion, Feed: c.feed.id, Owner: []byte(c.owner), Name: []byte(c.name),
		Limits: c.limits.Encode(), Start: c.start.proto(), Gen: c.gen, Shared: c.shared}
	for _, h := range c.holders {
		r.Holders = append(r.Holders, &pb.ShardCursorRecord_Holder{Router: h.Router, Incarnation: h.Incarnation, Gen: h.Gen})
	}
	r.Interruptions = c.interruptions.proto()
	r.Priorities = c.priorities.proto()
	r.Seeks, r.LastSeekId, r.LastSeekHead, r.Rewinds = c.seeks.count, c.seeks.lastID, c.seeks.lastHead, c.seeks.rewinds.proto()
	r.Truncated = c.truncation.Time
	r.TruncatedAge = c.truncation.Age
	r.TruncatedBy = uint32(c.truncation.Cause)
	for _, x := range c.inherited {
		r.Inherited = append(r.Inherited, &pb.ShardCursorRecord_Coverage{
			Address: []byte(x.Address), Floor: x.Floor, Truncated: x.Time, TruncatedAge: x.Age, TruncatedBy: uint32(x.Cause),
		})
	}
	r.LastSeekAdjusted = c.seeks.adjusted
	for cause, t := range c.seeks.earlierLosses {
		if t != (Totals{}) {
			r.MinVersion = storage.SafeDefaultsLevel
			r.EarlierLosses = append(r.EarlierLosses, &pb.ShardCursorRecord_Loss{Cause: uint32(cause), Messages: t.Messages, Bytes: t.Bytes})
		}
	}
	r.Forwarder = c.forwarder.id
	r.Takeover = c.forwarder.takeover
	r.BindingVersion = c.bindingVersion
	r.Definition = []byte(c.definition)
	r.UnknownGapVersion = c.unknownGap.version
	r.UnknownGapCause = uint32(c.unknownGap.cause)
	return r
}

func (l interruptions) proto() (list []*pb.ShardCursorRecord_Interruption) {
	for _, x := range l {
		list = append(list, &pb.ShardCursorRecord_Interruption{Through: x.through, Times: x.times})
	}
	return list
}

func interruptionsFromProto(list []*pb.ShardCursorRecord_Interruption) (l interruptions) {
	for _, x := range list {
		l = append(l, interruption{through: x.Through, times: x.Times})
	}
	return l
}

func cursorFromRecord(sub uint64, t *feed, r *pb.ShardCursorRecord) (*cursor, error) {
	limits, err := model.DecodeLimits(r.Limits)
	if err != nil {
		return nil, recordError(err)
	}
	c := &cursor{sub: sub, feed: t, owner: string(r.Owner), name: string(r.Name), limits: limits,
		start: positionFromProto(r.Start), gen: r.Gen, shared: r.Shared}
	for _, h := range r.Holders {
		c.holders = append(c.holders, Holder{Router: h.Router, Incarnation: h.Incarnation, Gen: h.Gen})
	}
	c.interruptions = interruptionsFromProto(r.Interruptions)
	var ok bool
	if c.priorities, ok = prioritiesFromProto(r.Priorities); !ok {
		return nil, recordError(codec.ErrRange)
	}
	c.seeks = seeks{count: r.Seeks, lastID: r.LastSeekId, lastHead: r.LastSeekHead, rewinds: interruptionsFromProto(r.Rewinds)}
	c.seeks.adjusted = r.LastSeekAdjusted
	var losses [model.NumCauses]Totals
	for _, x := range r.EarlierLosses {
		cause, err := parseCause(uint64(x.Cause))
		if err != nil {
			return nil, err
		}
		losses[cause] = Totals{Messages: x.Messages, Bytes: x.Bytes}
	}
	c.seeks.setEarlierLosses(losses)
	c.truncation = Truncation{Time: r.Truncated, Age: r.TruncatedAge}
	if c.truncation.Cause, err = parseCause(uint64(r.TruncatedBy)); err != nil {
		return nil, err
	}
	for _, x := range r.Inherited {
		part := Coverage{Address: string(x.Address), Floor: x.Floor, Truncation: Truncation{Time: x.Truncated, Age: x.TruncatedAge}}
		if part.Cause, err = parseCause(uint64(x.TruncatedBy)); err != nil {
			return nil, err
		}
		c.inherited = append(c.inherited, part)
	}
	c.forwarder = forwarder{id: r.Forwarder, takeover: r.Takeover}
	c.bindingVersion = r.BindingVersion
	c.definition = string(r.Definition)
	c.unknownGap.version = r.UnknownGapVersion
	c.readDefinition()
	c.unknownGap.cause, err = parseCause(uint64(r.UnknownGapCause))
	return c, err
}
