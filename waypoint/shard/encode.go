package shard

import "encoding/binary"

// A command is its version, a set of features, and a section for each part that is not empty: a tag, the number of
// items, the items. Sections come in the order of their tags, each once. A new field or part comes with a new tag or a
// feature's bit, and is used only once every replica knows it (a cluster's feature level says so).
const commandVersion = 1

// Tags. Numbers are part of the format.
const (
	tagLaneOpen    = 1
	tagLaneForget  = 2
	tagStart       = 3
	tagEnd         = 4
	tagLimits      = 5
	tagAttach      = 6
	tagLeave       = 7
	tagAckRefusals = 8
	tagConfirm     = 9
	tagFail        = 10
	tagRejected    = 11
	tagGiveUp      = 12
	tagHeard       = 13
	tagMark        = 14
	tagTrim        = 15
	tagAddresses   = 16 // what Publish refers to
	tagPublish     = 17
	tagEvict       = 18
	tagLife        = 19 // of publishes
	tagDropUpload  = 20
	tagPart        = 21
	tagRest        = 22 // of publishes
	tagNote        = 23
	tagInterrupt   = 24
	tagForget      = 32
	tagKey         = 33 // of publishes
	tagShare       = 40
	tagJoin        = 41
	tagQuit        = 42
	tagStand       = 48
	tagRename      = 49
	tagResume      = 56
	tagCut         = 57
	tagSelector    = 58 // of Start
	tagAlso        = 59 // of publishes
	tagApart       = 60 // of publishes
)

// Encode appends the command's bytes.
func (c *Command) Encode(b []byte) []byte {
	b = append(b, commandVersion, 0)
	b = appendSection(b, tagLaneOpen, c.OpenStream, func(b []byte, x *OpenStream) []byte {
		b = AppendText(b, x.Router)
		return binary.AppendUvarint(b, x.Incarnation)
	})
	b = appendSection(b, tagLaneForget, c.DeleteStream, appendNumber)
	b = appendSection(b, tagStart, c.CreateCursor, func(b []byte, x *CreateCursor) []byte {
		b = binary.AppendUvarint(b, x.Sub)
		b = AppendText(b, x.Address)
		b = AppendLimits(b, x.Limits)
		b = AppendText(b, x.Owner)
		return AppendText(b, x.Name)
	})
	b = appendSection(b, tagEnd, c.DeleteCursor, appendNumber)
	b = appendSection(b, tagLimits, c.SetLimits, func(b []byte, x *SetLimits) []byte {
		b = binary.AppendUvarint(b, x.Sub)
		return AppendLimits(b, x.Limits)
	})
	b = appendSection(b, tagAttach, c.Attach, func(b []byte, x *Attach) []byte {
		b = appendNumbers(b, x.Sub, x.Gen, x.Incarnation, x.HighWaterMark)
		return AppendText(b, x.Router)
	})
	b = appendSection(b, tagLeave, c.Detach, func(b []byte, x *Detach) []byte { return appendNumbers(b, x.Sub, x.Gen, x.HighWaterMark) })
	b = appendSection(b, tagAckRefusals, c.AckRefusals, func(b []byte, x *AckRefusals) []byte {
		return appendNumbers(b, x.Stream, x.Through)
	})
	b = appendSection(b, tagConfirm, c.Ack, appendConfirm)
	b = appendSection(b, tagFail, c.FailDelivery, func(b []byte, x *FailDelivery) []byte {
		return appendNumbers(b, x.Sub, x.Seq, uint64(x.Count), uint64(x.Failures))
	})
	b = appendSection(b, tagRejected, c.Rejected, appendConfirm)
	b = appendSection(b, tagGiveUp, c.Drop, appendGiveUp)
	b = appendSection(b, tagHeard, c.AckGap, func(b []byte, x *AckGap) []byte { return appendNumbers(b, x.Sub, x.Version) })
	b = appendSection(b, tagMark, c.RaiseHighWaterMark, func(b []byte, x *RaiseHighWaterMark) []byte { return appendNumbers(b, x.Sub, x.HighWaterMark) })
	b = appendSection(b, tagTrim, c.Trim, func(b []byte, x *Trim) []byte {
		b = binary.AppendUvarint(b, x.Topic)
		return appendRange(b, &x.Range)
	})
	b = c.appendPublish(b)
	b = appendSection(b, tagEvict, c.Evict, appendGiveUp)
	b = c.appendSome(b, tagLife, func(p *Publish) (uint64, uint64) { return uint64(p.Expiry.TTL), uint64(p.Expiry.Until) })
	b = appendSection(b, tagDropUpload, c.AbortUpload, func(b []byte, x *AbortUpload) []byte { return appendNumbers(b, x.Stream, x.Upload) })
	b = appendSection(b, tagPart, c.Part, func(b []byte, p *Part) []byte {
		return AppendText(appendNumbers(b, p.Stream, p.Upload, p.Offset), p.Payload)
	})
	b = c.appendSome(b, tagRest, func(p *Publish) (uint64, uint64) { return p.Upload, p.TailSize })
	b = appendSection(b, tagNote, c.Annotate, func(b []byte, x *Annotate) []byte {
		return AppendText(appendNumbers(b, x.Sub, x.Seq), x.Annotations)
	})
	b = appendSection(b, tagInterrupt, c.Interrupt, func(b []byte, x *Interrupt) []byte {
		return appendNumbers(b, x.Sub, x.Through)
	})
	b = appendSection(b, tagForget, c.DeleteDedupPage, appendNumber)
	b = c.appendKeys(b)
	b = appendSection(b, tagShare, c.Share, appendNumber)
	b = appendSection(b, tagJoin, c.JoinShared, appendJoin)
	b = appendSection(b, tagQuit, c.LeaveShared, func(b []byte, x *LeaveShared) []byte { return appendJoin(b, (*JoinShared)(x)) })
	b = appendSection(b, tagStand, c.SetStatus, func(b []byte, x *SetStatus) []byte {
		return AppendStanding(binary.AppendUvarint(b, x.Sub), x.Status)
	})
	b = appendSection(b, tagRename, c.Rename, func(b []byte, x *Rename) []byte {
		return AppendText(binary.AppendUvarint(b, x.Sub), x.Name)
	})
	b = appendSection(b, tagResume, c.ResumeCursor, appendNumber)
	b = appendSection(b, tagCut, c.SuspendCursor, func(b []byte, x *SuspendCursor) []byte {
		b = append(binary.AppendUvarint(b, x.Sub), byte(x.Cause))
		return AppendTotals(binary.AppendUvarint(b, x.At.Seq), x.At.Totals)
	})
	b = appendOf(b, tagSelector, c.CreateCursor, func(s *CreateCursor) bool { return s.Selector != "" }, func(b []byte, s *CreateCursor) []byte {
		return AppendText(b, s.Selector)
	})
	b = appendOf(b, tagAlso, c.Publish, func(p *Publish) bool { return len(p.SelectorTopics) > 0 }, func(b []byte, p *Publish) []byte {
		b = binary.AppendUvarint(b, uint64(len(p.SelectorTopics)))
		for _, x := range p.SelectorTopics {
			b = AppendWindow(binary.AppendUvarint(b, x.Topic), x.Page)
		}
		return b
	})
	return appendOf(b, tagApart, c.Publish, func(p *Publish) bool { return p.SharedTailSize > 0 }, func(b []byte, p *Publish) []byte {
		return binary.AppendUvarint(b, p.SharedTailSize)
	})
}

// appendOf writes something of those items that have it, which it names by their index: most commands have none.
func appendOf[T any](b []byte, tag byte, items []T, has func(*T) bool, one func([]byte, *T) []byte) []byte {
	n := 0
	for i := range items {
		if has(&items[i]) {
			n++
		}
	}
	if n == 0 {
		return b
	}
	b = binary.AppendUvarint(append(b, tag), uint64(n))
	for i := range items {
		if has(&items[i]) {
			b = one(binary.AppendUvarint(b, uint64(i)), &items[i])
		}
	}
	return b
}

// appendKeys writes the keys of the publishes that have one.
func (c *Command) appendKeys(b []byte) []byte {
	return appendOf(b, tagKey, c.Publish, func(p *Publish) bool { return p.Key != nil }, func(b []byte, p *Publish) []byte {
		return AppendWindow(append(append(b, p.Key.Producer[:]...), p.Key.ID[:]...), p.Key.Page)
	})
}

// appendSome writes two numbers of the publishes that don't have both zero.
func (c *Command) appendSome(b []byte, tag byte, of func(*Publish) (uint64, uint64)) []byte {
	return appendOf(b, tag, c.Publish, func(p *Publish) bool {
		x, y := of(p)
		return x != 0 || y != 0
	}, func(b []byte, p *Publish) []byte {
		x, y := of(p)
		return appendNumbers(b, x, y)
	})
}

// appendPublish names each address once: a command has many publishes to few addresses.
func (c *Command) appendPublish(b []byte) []byte {
	if len(c.Publish) == 0 {
		return b
	}
	addresses := newAddressTable(c.Publish)
	b = appendSection(b, tagAddresses, addresses.list, func(b []byte, s *string) []byte {
		return AppendText(b, *s)
	})
	return appendSection(b, tagPublish, c.Publish, func(b []byte, p *Publish) []byte {
		b = appendNumbers(b, p.Stream, p.Number)
		b = append(b, byte(p.Decision))
		b = binary.AppendUvarint(b, uint64(addresses.index(p.Address)))
		if p.Decision == DecisionRefuse {
			return AppendRefusal(b, p.refusal())
		}
		return AppendText(b, p.Payload)
	})
}

// refusal is the publish's refusal, or an empty one.
func (p *Publish) refusal() *Refusal {
	if p.Refusal == nil {
		return &Refusal{}
	}
	return p.Refusal
}

func appendSection[T any](b []byte, tag byte, items []T, one func([]byte, *T) []byte) []byte {
	if len(items) == 0 {
		return b
	}
	b = append(b, tag)
	b = binary.AppendUvarint(b, uint64(len(items)))
	for i := range items {
		b = one(b, &items[i])
	}
	return b
}

func appendNumber(b []byte, n *uint64) []byte { return binary.AppendUvarint(b, *n) }

func appendNumbers(b []byte, numbers ...uint64) []byte {
	for _, n := range numbers {
		b = binary.AppendUvarint(b, n)
	}
	return b
}

func appendJoin(b []byte, x *JoinShared) []byte {
	return AppendText(appendNumbers(b, x.Sub, x.Incarnation, x.HighWaterMark), x.Router)
}

func appendConfirm(b []byte, x *Ack) []byte {
	b = binary.AppendUvarint(b, x.Sub)
	return appendRanges(b, x.Ranges)
}

func appendGiveUp(b []byte, x *Drop) []byte {
	b = binary.AppendUvarint(b, x.Sub)
	b = append(b, byte(x.Cause))
	return appendRanges(b, x.Ranges)
}

func appendRanges(b []byte, ranges []Range) []byte {
	b = binary.AppendUvarint(b, uint64(len(ranges)))
	for i := range ranges {
		b = appendRange(b, &ranges[i])
	}
	return b
}

// appendRange writes ends as (signed) differences, which are small. Ranges that make no sense pass: Apply leaves them out.
func appendRange(b []byte, r *Range) []byte {
	b = binary.AppendUvarint(b, r.From)
	b = binary.AppendVarint(b, int64(r.Through-r.From))
	b = AppendTotals(b, r.Before)
	b = binary.AppendVarint(b, int64(r.After.Messages-r.Before.Messages))
	return binary.AppendVarint(b, int64(r.After.Bytes-r.Before.Bytes))
}

// addressTable numbers the distinct addresses of a command in the order in which they appear.
type addressTable struct {
	list  []string
	known map[string]int // only if there are many
	last  int
}

// fewAddresses is up to how many a look along the list is cheaper than a map.
const fewAddresses = 8

func newAddressTable(publishes []Publish) *addressTable {
	t := &addressTable{}
	for i := range publishes {
		if a := publishes[i].Address; t.index(a) < 0 {
			t.add(a)
		}
	}
	return t
}

func (t *addressTable) add(address string) {
	t.list = append(t.list, address)
	switch {
	case t.known != nil:
		t.known[address] = len(t.list) - 1
	case len(t.list) > fewAddresses:
		t.known = make(map[string]int)
		for i, a := range t.list {
			t.known[a] = i
		}
	}
}

// index is the address's number, -1 if it has none.
func (t *addressTable) index(address string) int {
	if t.last < len(t.list) && t.list[t.last] == address {
		return t.last
	}
	if t.known != nil {
		i, ok := t.known[address]
		if !ok {
			return -1
		}
		t.last = i
		return i
	}
	for i, a := range t.list {
		if a == address {
			t.last = i
			return i
		}
	}
	return -1
}
