package shard

import (
	"encoding/binary"
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// An encoded command is a protobuf header with the infrequent operations, followed by the per-message operations in binary form.
//
// These flags say which optional fields an encoded StreamPublish has, and the comment on each flag lists the fields. The fields
// are encoded in the order of the flags, except that Key.User directly follows the rest of Key. All eight bits are used, so
// further flags belong in the second flag byte, called the extension (see appendExtension).
const (
	publishNewAddress    = 1 << iota // Address; later publishes to it have only its number in addressTable
	publishExpiry                    // TTL, Until
	publishUpload                    // Upload, TailSize
	publishKey                       // Key.Producer, Key.ID, Key.Page
	publishFilteredFeeds             // a count, then Feed and Page of each entry
	publishDelay                     // Millis, Until
	publishKeyUser                   // Key.User
	publishGroup                     // Group
)

// These flags use the two high bits of the byte that encodes StreamPublish.Decision.
const (
	decisionHasOrigin    = 0x40 // the publish has an Origin
	decisionHasExtension = 0x80 // the publish has an extension, with Priority or ValueKey
)

// Encode appends the command to b, in the format of the lowest feature level (pb.BaseVersion), which every cluster accepts.
func (c *Command) Encode(b []byte) []byte { return c.EncodeAt(b, pb.BaseVersion) }

// EncodeAt appends the command to b, in the format of a feature level that the cluster has reached.
func (c *Command) EncodeAt(b []byte, level uint32) []byte {
	// Append the header, then insert the length before it. That saves a second pass over the header to compute the size.
	start := len(b)
	b = appendProto(b, c.header(level))
	var length [binary.MaxVarintLen64]byte
	b = slices.Insert(b, start, binary.AppendUvarint(length[:0], uint64(len(b)-start))...)
	b = appendAcks(b, c.Ack)
	for _, x := range c.FailDelivery {
		b = codec.AppendUints(b, x.Sub, x.Seq, uint64(x.Count), uint64(x.Failures), uint64(x.RetryAt))
	}
	b = appendAcks(b, c.Rejected)
	b = appendDrops(b, c.Drop)
	for i := range c.Trim {
		b = appendRange(binary.AppendUvarint(b, c.Trim[i].Feed), &c.Trim[i].Range)
	}
	b = appendDrops(b, c.Evict)
	b = appendPublishes(b, c.Publish)
	for i := range c.Redeliver {
		b = appendRedeliver(b, &c.Redeliver[i])
	}
	for i := range c.EditDrops {
		b = appendEditDrops(b, &c.EditDrops[i])
	}
	for _, x := range c.Part {
		b = codec.AppendBytes(codec.AppendUints(b, x.Stream, x.Upload, x.Offset), x.Payload)
	}
	return b
}

// header returns the protobuf part of the encoding. For the operations that follow in binary form, the header has only counts.
func (c *Command) header(level uint32) *pb.ShardCommand {
	h := &pb.ShardCommand{
		MinVersion: level,

		AckCount:          uint32(len(c.Ack)),
		FailDeliveryCount: uint32(len(c.FailDelivery)),
		RejectedCount:     uint32(len(c.Rejected)),
		DropCount:         uint32(len(c.Drop)),
		TrimCount:         uint32(len(c.Trim)),
		EvictCount:        uint32(len(c.Evict)),
		PublishCount:      uint32(len(c.Publish)),
		PartCount:         uint32(len(c.Part)),
		RedeliverCount:    uint32(len(c.Redeliver)),
		EditDropsCount:    uint32(len(c.EditDrops)),

		OpenStream: c.OpenStream, DeleteStream: c.DeleteStream, Share: c.Share, DeleteCursor: c.DeleteCursor,
		Attach: c.Attach, Detach: c.Detach, JoinShared: c.JoinShared, LeaveShared: c.LeaveShared,
		AckRefusals: c.AckRefusals, Interrupt: c.Interrupt, Annotate: c.Annotate, AckGap: c.AckGap, FlagSuperseded: c.FlagSuperseded,
		ResumeCursor: c.ResumeCursor, RaiseHighWaterMark: c.RaiseHighWaterMark, ReportReplaced: c.ReportReplaced,
		DeleteDedupPage: c.DeleteDedupPage, Rename: c.Rename, Fork: c.Fork, Rebind: c.Rebind, MetaRequest: c.MetaRequest,
	}
	h.EndTransaction = c.EndTransaction
	h.Recover = c.Recover
	h.DeleteSource = c.DeleteSource
	for _, x := range c.CreateCursor {
		h.CreateCursor = append(h.CreateCursor, &pb.ShardCreateCursor{Sub: x.Sub, Address: []byte(x.Address),
			Selector: []byte(x.Selector), Owner: []byte(x.Owner), Name: []byte(x.Name), Limits: x.Limits.Encode(),
			Definition: []byte(x.Definition)})
	}
	for _, x := range c.SetLimits {
		h.SetLimits = append(h.SetLimits, &pb.ShardSetLimits{Sub: x.Sub, Limits: x.Limits.Encode()})
	}
	for _, x := range c.AbortUpload {
		h.AbortUpload = append(h.AbortUpload, &pb.ShardAbortUpload{Stream: x.Stream, Upload: x.Upload})
	}
	for _, x := range c.SuspendCursor {
		h.SuspendCursor = append(h.SuspendCursor, &pb.ShardSuspendCursor{Sub: x.Sub, Cause: uint32(x.Cause), At: x.At.proto()})
	}
	h.Prepend = c.Prepend
	for _, x := range c.Seek {
		h.Seek = append(h.Seek, x.proto())
	}
	for _, x := range c.SetStatus {
		h.SetStatus = append(h.SetStatus, &pb.ShardSetStatus{Sub: x.Sub, Status: x.Status.proto()})
	}
	for i := range c.Publish {
		if p := &c.Publish[i]; p.Decision == DecisionRefuse {
			h.Refusals = append(h.Refusals, p.refusal())
		}
	}
	return h
}

func appendAcks(b []byte, acks []Ack) []byte {
	for i := range acks {
		b = appendRanges(binary.AppendUvarint(b, acks[i].Sub), acks[i].Ranges)
	}
	return b
}

func appendDrops(b []byte, drops []Drop) []byte {
	for i := range drops {
		b = appendRanges(codec.AppendUints(b, drops[i].Sub, uint64(drops[i].Cause)), drops[i].Ranges)
	}
	return b
}

func appendRedeliver(b []byte, x *Redeliver) []byte {
	b = appendRange(b, &x.Original)
	b = appendCopy(b, x.Copy)
	b = codec.AppendBytes(b, x.Address)
	b = codec.AppendUints(b, uint64(x.Expiry.TTL), uint64(x.Expiry.Until))
	b = appendDelay(b, x.Delay)
	b = binary.AppendUvarint(b, x.Group)
	b = append(b, byte(x.Priority))
	return codec.AppendBytes(b, x.Payload)
}

func appendEditDrops(b []byte, x *EditDrops) []byte {
	var moved uint64
	if x.Moved {
		moved = 1
	}
	return appendRanges(codec.AppendUints(b, x.Sub, moved, x.Shrink), x.Ranges)
}

func appendRanges(b []byte, ranges []Range) []byte {
	b = binary.AppendUvarint(b, uint64(len(ranges)))
	for i := range ranges {
		b = appendRange(b, &ranges[i])
	}
	return b
}

// appendRange encodes the start of r (From, Before) in full, and the end (Through, After) as differences from the start, which
// take fewer bytes. The differences are signed, so that a range that ends before its start survives encoding, and Apply can
// report the fault.
func appendRange(b []byte, r *Range) []byte {
	b = binary.AppendUvarint(b, r.From)
	b = binary.AppendVarint(b, int64(r.Through-r.From))
	b = appendTotals(b, r.Before)
	b = binary.AppendVarint(b, int64(r.After.Messages-r.Before.Messages))
	return binary.AppendVarint(b, int64(r.After.Bytes-r.Before.Bytes))
}

func appendPublishes(b []byte, publishes []StreamPublish) []byte {
	var addresses addressTable
	for i := range publishes {
		p := &publishes[i]
		index, isNew := addresses.index(p.Address)
		b = append(codec.AppendUints(b, p.Stream, p.Number), byte(p.Decision), 0)
		flags := len(b) - 1
		b = binary.AppendUvarint(b, uint64(index))
		if isNew {
			b[flags] |= publishNewAddress
			b = codec.AppendBytes(b, p.Address)
		}
		if p.Expiry != (Expiry{}) {
			b[flags] |= publishExpiry
			b = codec.AppendUints(b, uint64(p.Expiry.TTL), uint64(p.Expiry.Until))
		}
		if p.Upload != 0 || p.TailSize != 0 {
			b[flags] |= publishUpload
			b = codec.AppendUints(b, p.Upload, p.TailSize)
		}
		if k := p.Key; k != nil {
			b[flags] |= publishKey
			b = append(append(b, k.Producer[:]...), k.ID[:]...)
			b = codec.AppendUints(b, k.Page.Millis, k.Page.Messages)
			if k.User != "" {
				b[flags] |= publishKeyUser
				b = codec.AppendBytes(b, k.User)
			}
		}
		if len(p.FilteredFeeds) > 0 {
			b[flags] |= publishFilteredFeeds
			b = binary.AppendUvarint(b, uint64(len(p.FilteredFeeds)))
			for _, x := range p.FilteredFeeds {
				b = codec.AppendUints(b, x.Feed, x.Page.Millis, x.Page.Messages)
			}
		}
		if p.Delay != (Delay{}) {
			b[flags] |= publishDelay
			b = appendDelay(b, p.Delay)
		}
		if p.Group != 0 {
			b[flags] |= publishGroup
			b = binary.AppendUvarint(b, p.Group)
		}
		if needsExtension(p.Priority, p.ValueKey) {
			b[flags-1] |= decisionHasExtension
			b = appendExtension(b, p.Priority, p.ValueKey)
		}
		if p.Origin != nil {
			b[flags-1] |= decisionHasOrigin
			b = codec.AppendBytes(codec.AppendOrigin(b, &p.Origin.Origin), p.Origin.User)
		}
		if p.Decision == DecisionTransaction {
			b = codec.AppendBytes(b, appendProto(nil, p.Transaction))
		}
		if p.Decision != DecisionRefuse {
			b = codec.AppendBytes(b, p.Payload)
		}
	}
	return b
}

// addressTable numbers the distinct addresses of a command in order of first use, so that each is encoded once. A command usually
// has many publishes to a few addresses, so the first eight addresses are kept in an array, where a linear search is faster than
// a map.
type addressTable struct {
	first [8]string
	more  map[string]int // the addresses that do not fit in first
	count int
}

// index returns the number of an address. A new address gets the next number.
func (t *addressTable) index(address string) (i int, isNew bool) {
	if i := slices.Index(t.first[:min(t.count, len(t.first))], address); i >= 0 {
		return i, false
	}
	if i, ok := t.more[address]; ok {
		return i, false
	}
	switch {
	case t.count < len(t.first):
		t.first[t.count] = address
	case t.more == nil:
		t.more = map[string]int{address: t.count}
	default:
		t.more[address] = t.count
	}
	t.count++
	return t.count - 1, true
}
