package shard

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
)

// appendProto appends the encoding of m. It is deterministic because shard.proto has no map fields.
func appendProto(b []byte, m proto.Message) []byte {
	b, err := proto.MarshalOptions{}.MarshalAppend(b, m)
	if err != nil {
		// Only invalid UTF-8 in a string field fails. Those fields hold router names, which arrive in protobuf
		// strings, and constants.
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
		AtLimit: s.AtLimit, AtMaxAge: s.AtMaxAge}
}

func statusFromProto(s *pb.ShardStatus) SubscriptionStatus {
	return SubscriptionStatus{Paused: s.GetPaused(), PausedAt: s.GetPausedAt(), Removed: s.GetRemoved(),
		Version: s.GetVersion(), AtLimit: s.GetAtLimit(), AtMaxAge: s.GetAtMaxAge()}
}

func refusalToProto(r model.Refusal) *pb.ShardRefusal {
	return &pb.ShardRefusal{Condition: r.Condition, Subscription: []byte(r.Subscription), Reason: uint32(r.Reason),
		Limit: r.Limit, Used: r.Used, RetryAfterMs: r.RetryAfterMs}
}

func refusalFromProto(r *pb.ShardRefusal) model.Refusal {
	return model.Refusal{Condition: r.Condition, Subscription: string(r.Subscription), Reason: model.Reason(r.Reason),
		Limit: r.Limit, Used: r.Used, RetryAfterMs: r.RetryAfterMs}
}

func (p partsRef) record() *pb.ShardPartsRecord {
	return &pb.ShardPartsRecord{MinVersion: pb.BaseVersion, Id: p.id, Bytes: p.size}
}

func (t *topic) record() *pb.ShardTopicRecord {
	return &pb.ShardTopicRecord{MinVersion: pb.BaseVersion, Address: []byte(t.view.Address), Selector: []byte(t.view.Selector),
		Trimmed: t.trimmed.proto()}
}

func (c *cursor) record() *pb.ShardCursorRecord {
	r := &pb.ShardCursorRecord{MinVersion: pb.BaseVersion, Topic: c.topic.id, Owner: []byte(c.owner), Name: []byte(c.name),
		Limits: c.limits.Encode(), Start: c.start.proto(), Gen: c.gen, Shared: c.shared}
	for _, h := range c.holders {
		r.Holders = append(r.Holders, &pb.ShardCursorRecord_Holder{Router: h.Router, Incarnation: h.Incarnation, Gen: h.Gen})
	}
	for _, x := range c.interruptions {
		r.Interruptions = append(r.Interruptions, &pb.ShardCursorRecord_Interruption{Through: x.through, Times: x.times})
	}
	return r
}

func cursorFromRecord(sub uint64, t *topic, r *pb.ShardCursorRecord) (*cursor, error) {
	limits, err := model.DecodeLimits(r.Limits)
	if err != nil {
		return nil, recordError(err)
	}
	c := &cursor{sub: sub, topic: t, owner: string(r.Owner), name: string(r.Name), limits: limits,
		start: positionFromProto(r.Start), gen: r.Gen, shared: r.Shared}
	for _, h := range r.Holders {
		c.holders = append(c.holders, Holder{Router: h.Router, Incarnation: h.Incarnation, Gen: h.Gen})
	}
	for _, x := range r.Interruptions {
		c.interruptions = append(c.interruptions, interruption{through: x.Through, times: x.Times})
	}
	return c, nil
}

// fillRecord overwrites r with the gap, reusing r's memory.
func (g gap) fillRecord(r *pb.ShardGapRecord) {
	r.MinVersion = pb.BaseVersion
	r.First, r.Version, r.Topic, r.From = r.First[:0], r.Version[:0], r.Topic[:0], r.From[:0]
	r.Through, r.After, r.Messages, r.Bytes, r.Causes = r.Through[:0], r.After[:0], r.Messages[:0], r.Bytes[:0], r.Causes[:0]
	for i := range g {
		p := &g[i]
		r.First = append(r.First, p.First)
		r.Version = append(r.Version, p.Version)
		r.Topic = append(r.Topic, p.Topic)
		r.From = append(r.From, p.From)
		r.Through = append(r.Through, p.Through)
		r.After = append(r.After, p.After)
		r.Messages = append(r.Messages, p.Messages)
		r.Bytes = append(r.Bytes, p.Bytes)
		for cause, n := range &p.Causes {
			if n != 0 {
				r.Causes = append(r.Causes, uint64(i), uint64(cause), n)
			}
		}
	}
}

func gapFromRecord(r *pb.ShardGapRecord) (gap, error) {
	for _, column := range [][]uint64{r.Version, r.Topic, r.From, r.Through, r.After, r.Messages, r.Bytes} {
		if len(column) != len(r.First) {
			return nil, recordError(errTruncated)
		}
	}
	g := make(gap, len(r.First))
	for i := range g {
		g[i] = gapPiece{First: r.First[i], Version: r.Version[i], Topic: r.Topic[i], From: r.From[i], Through: r.Through[i],
			After: r.After[i], Messages: r.Messages[i], Bytes: r.Bytes[i]}
	}
	for c := r.Causes; len(c) > 0; c = c[3:] {
		if len(c) < 3 || c[0] >= uint64(len(g)) {
			return nil, recordError(errRange)
		}
		cause, err := parseCause(c[1])
		if err != nil {
			return nil, err
		}
		g[c[0]].Causes[cause] = c[2]
	}
	return g, nil
}
