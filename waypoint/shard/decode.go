package shard

import (
	"errors"
	"fmt"

	"github.com/posthouse/posthouse/waypoint/model"
)

// ErrNewer says that a command was made by a newer version, whose meaning is not known here. It must not be
// skipped: this replica would become another than the others.
var ErrNewer = errors.New("command is of a newer version")

// ErrMalformed says that bytes are no command.
var ErrMalformed = errors.New("malformed command")

// Decode reads a command into c, reusing its lists: what was decoded into c before is overwritten. Payloads are
// parts of data. Errors are ErrNewer or ErrMalformed, wrapped.
func (c *Command) Decode(data []byte) error {
	var d decoder
	return d.decode(c, data, nil)
}

// Empty says whether the command does nothing.
func (c *Command) Empty() bool {
	return len(c.OpenStream) == 0 && len(c.DeleteStream) == 0 && len(c.CreateCursor) == 0 && len(c.DeleteCursor) == 0 && len(c.SetLimits) == 0 &&
		len(c.Attach) == 0 && len(c.Detach) == 0 && len(c.AckRefusals) == 0 && len(c.Ack) == 0 && len(c.FailDelivery) == 0 && len(c.Annotate) == 0 &&
		len(c.Rejected) == 0 && len(c.Drop) == 0 && len(c.AckGap) == 0 && len(c.RaiseHighWaterMark) == 0 && len(c.Trim) == 0 &&
		len(c.AbortUpload) == 0 && len(c.DeleteDedupPage) == 0 && len(c.Publish) == 0 && len(c.Evict) == 0 && len(c.Part) == 0 &&
		len(c.Share) == 0 && len(c.JoinShared) == 0 && len(c.LeaveShared) == 0 && len(c.SetStatus) == 0 && len(c.Rename) == 0 &&
		len(c.ResumeCursor) == 0 && len(c.SuspendCursor) == 0 && len(c.Interrupt) == 0
}

// Reset empties the command and keeps its memory.
func (c *Command) Reset() {
	clear(c.Publish) // payloads and refusals are not to be held
	clear(c.Part)
	clear(c.Annotate)
	*c = Command{OpenStream: c.OpenStream[:0], DeleteStream: c.DeleteStream[:0], CreateCursor: c.CreateCursor[:0], DeleteCursor: c.DeleteCursor[:0],
		SetLimits: c.SetLimits[:0], Attach: c.Attach[:0], Detach: c.Detach[:0], AckRefusals: c.AckRefusals[:0],
		Ack: c.Ack[:0], FailDelivery: c.FailDelivery[:0], Annotate: c.Annotate[:0], Rejected: c.Rejected[:0], Drop: c.Drop[:0], AckGap: c.AckGap[:0],
		RaiseHighWaterMark: c.RaiseHighWaterMark[:0], Trim: c.Trim[:0], AbortUpload: c.AbortUpload[:0], DeleteDedupPage: c.DeleteDedupPage[:0], Publish: c.Publish[:0], Evict: c.Evict[:0],
		Part: c.Part[:0], Share: c.Share[:0], JoinShared: c.JoinShared[:0], LeaveShared: c.LeaveShared[:0], SetStatus: c.SetStatus[:0], Rename: c.Rename[:0],
		ResumeCursor: c.ResumeCursor[:0], SuspendCursor: c.SuspendCursor[:0], Interrupt: c.Interrupt[:0]}
}

// decoder reads commands. Its memory is reused: what it decoded is valid until the next command.
type decoder struct {
	Fields
	intern    func([]byte) string // of addresses; may be nil
	addresses []string
	ranges    []Range         // of all items; items hold parts of it
	refusals  []Refusal       // of all items
	keys      []DedupKey      // likewise
	also      []SelectorTopic // likewise
}

func (d *decoder) decode(c *Command, data []byte, intern func([]byte) string) error {
	c.Reset()
	d.Fields = ReadFields(data)
	d.intern = intern
	d.addresses, d.ranges, d.refusals, d.keys, d.also = d.addresses[:0], d.ranges[:0], d.refusals[:0], d.keys[:0], d.also[:0]
	if v := d.Byte(); d.Err() == nil && v != commandVersion {
		d.Fail(fmt.Errorf("%w: version %d, known is %d", ErrNewer, v, commandVersion))
	}
	if features := d.Uint(); features != 0 {
		d.Fail(fmt.Errorf("%w: features %#x", ErrNewer, features))
	}
	for last := byte(0); d.Len() > 0; {
		tag := d.Byte()
		if tag <= last {
			d.Fail(errors.New("sections are out of order"))
		}
		last = tag
		d.section(c, tag)
	}
	switch err := d.Done(); {
	case err == nil:
		return nil
	case errors.Is(err, ErrNewer):
		c.Reset()
		return err
	case errors.Is(err, ErrNewerRecord):
		c.Reset()
		return fmt.Errorf("%w: %w", ErrNewer, err)
	default:
		c.Reset()
		return fmt.Errorf("%w: %w", ErrMalformed, err)
	}
}

func (d *decoder) section(c *Command, tag byte) {
	switch tag {
	case tagLaneOpen:
		c.OpenStream = items(d, c.OpenStream, 2, func() OpenStream { return OpenStream{Router: d.Text(), Incarnation: d.Uint()} })
	case tagLaneForget:
		c.DeleteStream = items(d, c.DeleteStream, 1, d.Uint)
	case tagStart:
		c.CreateCursor = items(d, c.CreateCursor, 5, func() CreateCursor {
			return CreateCursor{Sub: d.Uint(), Address: d.Text(), Limits: d.Limits(), Owner: d.Text(), Name: d.Text()}
		})
	case tagEnd:
		c.DeleteCursor = items(d, c.DeleteCursor, 1, d.Uint)
	case tagLimits:
		c.SetLimits = items(d, c.SetLimits, 2, func() SetLimits { return SetLimits{Sub: d.Uint(), Limits: d.Limits()} })
	case tagAttach:
		c.Attach = items(d, c.Attach, 5, func() Attach {
			return Attach{Sub: d.Uint(), Gen: d.Uint(), Incarnation: d.Uint(), HighWaterMark: d.Uint(), Router: d.Text()}
		})
	case tagLeave:
		c.Detach = items(d, c.Detach, 3, func() Detach { return Detach{Sub: d.Uint(), Gen: d.Uint(), HighWaterMark: d.Uint()} })
	case tagAckRefusals:
		c.AckRefusals = items(d, c.AckRefusals, 2, func() AckRefusals { return AckRefusals{Stream: d.Uint(), Through: d.Uint()} })
	case tagConfirm:
		c.Ack = items(d, c.Ack, 2, d.confirm)
	case tagFail:
		c.FailDelivery = items(d, c.FailDelivery, 4, func() FailDelivery {
			return FailDelivery{Sub: d.Uint(), Seq: d.Uint(), Count: d.Uint32(), Failures: d.Uint32()}
		})
	case tagInterrupt:
		c.Interrupt = items(d, c.Interrupt, 2, func() Interrupt { return Interrupt{Sub: d.Uint(), Through: d.Uint()} })
	case tagRejected:
		c.Rejected = items(d, c.Rejected, 2, d.confirm)
	case tagGiveUp:
		c.Drop = items(d, c.Drop, 3, d.giveUp)
	case tagHeard:
		c.AckGap = items(d, c.AckGap, 2, func() AckGap { return AckGap{Sub: d.Uint(), Version: d.Uint()} })
	case tagMark:
		c.RaiseHighWaterMark = items(d, c.RaiseHighWaterMark, 2, func() RaiseHighWaterMark { return RaiseHighWaterMark{Sub: d.Uint(), HighWaterMark: d.Uint()} })
	case tagTrim:
		c.Trim = items(d, c.Trim, 7, func() Trim { return Trim{Topic: d.Uint(), Range: d.span()} })
	case tagAddresses:
		d.addresses = items(d, d.addresses, 1, d.address)
	case tagPublish:
		c.Publish = items(d, c.Publish, 5, d.publish)
	case tagEvict:
		c.Evict = items(d, c.Evict, 3, d.giveUp)
	case tagLife:
		d.lives(c)
	case tagDropUpload:
		c.AbortUpload = items(d, c.AbortUpload, 2, func() AbortUpload { return AbortUpload{Stream: d.Uint(), Upload: d.Uint()} })
	case tagPart:
		c.Part = items(d, c.Part, 4, func() Part { return Part{Stream: d.Uint(), Upload: d.Uint(), Offset: d.Uint(), Payload: d.Bytes()} })
	case tagRest:
		d.rests(c)
	case tagNote:
		c.Annotate = items(d, c.Annotate, 3, func() Annotate { return Annotate{Sub: d.Uint(), Seq: d.Uint(), Annotations: d.Bytes()} })
	case tagForget:
		c.DeleteDedupPage = items(d, c.DeleteDedupPage, 1, d.Uint)
	case tagKey:
		ofItems(d, c.Publish, func(p *Publish) bool {
			d.keys = append(d.keys, DedupKey{Producer: d.Digest(), ID: d.Digest(), Page: d.Window()})
			p.Key = &d.keys[len(d.keys)-1]
			return true
		})
	case tagShare:
		c.Share = items(d, c.Share, 1, d.Uint)
	case tagJoin:
		c.JoinShared = items(d, c.JoinShared, 4, d.join)
	case tagQuit:
		c.LeaveShared = items(d, c.LeaveShared, 4, func() LeaveShared { return LeaveShared(d.join()) })
	case tagStand:
		c.SetStatus = items(d, c.SetStatus, 2, func() SetStatus { return SetStatus{Sub: d.Uint(), Status: d.Standing()} })
	case tagRename:
		c.Rename = items(d, c.Rename, 2, func() Rename { return Rename{Sub: d.Uint(), Name: d.Text()} })
	case tagResume:
		c.ResumeCursor = items(d, c.ResumeCursor, 1, d.Uint)
	case tagCut:
		c.SuspendCursor = items(d, c.SuspendCursor, 5, func() SuspendCursor {
			return SuspendCursor{Sub: d.Uint(), Cause: d.cause(), At: Position{Seq: d.Uint(), Totals: d.Totals()}}
		})
	case tagSelector:
		ofItems(d, c.CreateCursor, func(s *CreateCursor) bool {
			s.Selector = d.Text()
			return s.Selector != ""
		})
	case tagAlso:
		ofItems(d, c.Publish, func(p *Publish) bool {
			p.SelectorTopics = d.alsos()
			return len(p.SelectorTopics) > 0
		})
	case tagApart:
		ofItems(d, c.Publish, func(p *Publish) bool {
			p.SharedTailSize = d.Uint()
			return p.SharedTailSize > 0
		})
	default:
		d.Fail(fmt.Errorf("%w: part %d", ErrNewer, tag))
	}
}

// items appends the items of a section to list. Each takes at least size bytes.
func items[T any](d *decoder, list []T, size int, one func() T) []T {
	n := d.Count(size)
	if n == 0 {
		d.Fail(errors.New("a section is empty"))
	}
	for range n {
		x := one()
		if d.Err() != nil {
			break
		}
		list = append(list, x)
	}
	return list
}

// lives sets the Life of publishes, which have been read before.
func (d *decoder) lives(c *Command) {
	ofItems(d, c.Publish, func(p *Publish) bool {
		p.Expiry = Expiry{TTL: d.Uint32(), Until: int64(d.Uint())}
		return p.Expiry.Until >= 0 && p.Expiry != Expiry{}
	})
}

// rests sets what of publishes was uploaded.
func (d *decoder) rests(c *Command) {
	ofItems(d, c.Publish, func(p *Publish) bool {
		p.Upload, p.TailSize = d.Uint(), d.Uint()
		return p.Upload != 0 || p.TailSize != 0
	})
}

func (d *decoder) alsos() []SelectorTopic {
	start := len(d.also)
	for range d.Count(3) {
		x := SelectorTopic{Topic: d.Uint(), Page: d.Window()}
		if d.Err() != nil {
			break
		}
		d.also = append(d.also, x)
	}
	return d.also[start:len(d.also):len(d.also)]
}

// ofItems reads a section about some of the items of another one, each of which takes at least two bytes and says something.
func ofItems[T any](d *decoder, of []T, one func(*T) bool) {
	next := uint64(0)
	n := d.Count(2)
	if n == 0 {
		d.Fail(errors.New("a section is empty"))
	}
	for range n {
		i := d.Uint()
		if d.Err() == nil && (i < next || i >= uint64(len(of)) || !one(&of[i])) {
			d.Fail(errors.New("what is said of an item is out of order or says nothing"))
		}
		if d.Err() != nil {
			return
		}
		next = i + 1
	}
}

func (d *decoder) join() JoinShared {
	return JoinShared{Sub: d.Uint(), Incarnation: d.Uint(), HighWaterMark: d.Uint(), Router: d.Text()}
}

func (d *decoder) confirm() Ack { return Ack{Sub: d.Uint(), Ranges: d.spans()} }

func (d *decoder) giveUp() Drop {
	return Drop{Sub: d.Uint(), Cause: d.cause(), Ranges: d.spans()}
}

func (d *decoder) cause() model.Cause {
	c := model.Cause(d.Byte())
	if c >= model.NumCauses {
		d.Fail(fmt.Errorf("%w: cause %d", ErrNewer, c))
	}
	return c
}

func (d *decoder) spans() []Range {
	start := len(d.ranges)
	for range d.Count(6) {
		r := d.span()
		if d.Err() != nil {
			break
		}
		d.ranges = append(d.ranges, r)
	}
	return d.ranges[start:len(d.ranges):len(d.ranges)]
}

func (d *decoder) span() Range {
	r := Range{From: d.Uint()}
	r.Through = r.From + uint64(d.Int())
	r.Before = d.Totals()
	r.After.Messages = r.Before.Messages + uint64(d.Int())
	r.After.Bytes = r.Before.Bytes + uint64(d.Int())
	return r
}

func (d *decoder) address() string {
	b := d.Bytes()
	if d.intern != nil {
		return d.intern(b)
	}
	return string(b)
}

func (d *decoder) publish() Publish {
	p := Publish{Stream: d.Uint(), Number: d.Uint(), Decision: Decision(d.Byte())}
	if i := d.Uint(); i < uint64(len(d.addresses)) {
		p.Address = d.addresses[i]
	} else {
		d.Fail(errors.New("an address is not in the command"))
	}
	switch p.Decision {
	case DecisionStore, DecisionNoSubscribers, DecisionVoid, DecisionDuplicate, DecisionStoreSelected:
		p.Payload = d.Bytes()
	case DecisionRefuse:
		d.refusals = append(d.refusals, d.Refusal())
		p.Refusal = &d.refusals[len(d.refusals)-1]
	default:
		d.Fail(fmt.Errorf("%w: verdict %d", ErrNewer, p.Decision))
	}
	return p
}
